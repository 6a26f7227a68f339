package survey

import (
	"strings"
	"testing"
)

func followed(write, read string) string {
	var found []string
	for _, f := range followers([]record{{Request: "r1", SQL: write}, {SQL: read}}) {
		found = append(found, f.Table+"."+f.Column)
	}
	return strings.Join(found, " ")
}

func TestFollowersAreFound(t *testing.T) {
	for read, want := range map[string]string{
		`SELECT max(id) FROM events WHERE id >= $1`:                                                   "events.id",
		`select max("id") as "max" from "public"."events" where "type" in ($1, $2)`:                   "events.id",
		"select e1_0.id,e1_0.n from events e1_0 where e1_0.id>? order by e1_0.id limit ?":             "events.id",
		"SELECT `events`.`n` FROM `events` WHERE `events`.`updatedAt` > '2027-01-01' LIMIT 10":        "events.updatedAt",
		`SELECT * FROM events WHERE events.created_at >= %(created_at_1)s::TIMESTAMP`:                 "events.created_at",
		`SELECT * FROM events WHERE (changed, id) > (%s, %s)`:                                         "events.changed",
		`SELECT * FROM events WHERE :last < seq`:                                                      "events.seq",
		`SELECT * FROM events WHERE n > 7 ORDER BY n`:                                                 "events.n",
		`SELECT * FROM events ORDER BY id DESC LIMIT 1`:                                               "events.id",
		`SELECT * FROM flags f JOIN events AS e ON e.flag = f.id WHERE e.id > (SELECT id FROM marks)`: "events.id",
		`SELECT * FROM flags f, events e WHERE e.id > ?`:                                              "events.id",
		`SELECT * FROM (SELECT * FROM events) AS latest WHERE latest.id > ?`:                          "events.id",
		`INSERT INTO export SELECT * FROM events WHERE id > ?`:                                        "events.id",

		`SELECT * FROM flags f JOIN events e ON e.flag = f.id WHERE f.id > ?`: "",
		`SELECT max(id) FROM flags`:                                       "",
		`SELECT max(amount) FROM events WHERE amount > ? AND paid > ?`:    "",
		`SELECT * FROM events WHERE id = ? AND id <> ? AND id < ?`:        "",
		`SELECT * FROM events WHERE expires_at > ? OR created_at > now()`: "",
		`SELECT * FROM events WHERE note = 'id > 1' -- max(id)`:           "",
		`SELECT data->>'id' FROM events`:                                  "",
	} {
		if got := followed("INSERT INTO events DEFAULT VALUES", read); got != want {
			t.Errorf("%s: got %q, want %q", read, got, want)
		}
	}
}

func TestOnlyTablesThatRequestsWriteHaveFollowers(t *testing.T) {
	const read = "SELECT max(id) FROM events"
	for write, isFound := range map[string]bool{
		`UPDATE "public"."events" SET n = 1`:                            true,
		"INSERT IGNORE INTO `Events`(n) VALUES (1)":                     true,
		"WITH a AS (INSERT INTO events DEFAULT VALUES) SELECT 1":        true,
		"DELETE FROM events":                                            false,
		"INSERT INTO log VALUES ('UPDATE events')":                      false,
		"INSERT INTO log VALUES (1) ON DUPLICATE KEY UPDATE events = 1": false,
	} {
		if got := followed(write, read); got != "" != isFound {
			t.Errorf("%s: got %q", write, got)
		}
	}

	if found := followers([]record{{SQL: "INSERT INTO events DEFAULT VALUES"}, {SQL: read}}); len(found) > 0 {
		t.Errorf("a job's write: got %v", found)
	}
}
