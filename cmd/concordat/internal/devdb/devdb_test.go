package devdb

import "testing"

func TestDirectoryNameDependsOnlyOnAddresses(t *testing.T) {
	parse := func(participant, postgres, mysql string) Database {
		db, err := Parse(participant, postgres, mysql)
		if err != nil {
			t.Fatal(err)
		}
		return db
	}
	seats := parse("a", "postgres://ann:x@localhost:5432/seats", "")
	pay := parse("b", "", "ann:x@tcp(localhost:3306)/pay")
	name := DirectoryName([]Database{seats, pay})

	same := []Database{parse("c", "", "bob:y@tcp(localhost)/pay?timeout=1s"), parse("d", "host=localhost port=5432 user=bob dbname=seats", "")}
	if got := DirectoryName(same); got != name {
		t.Errorf("the same databases have the names %s and %s", name, got)
	}

	for _, others := range [][]Database{
		{seats},
		{pay, parse("a", "postgres://ann:x@localhost:5433/seats", "")},
		{pay, parse("a", "postgres://ann:x@localhost:5432/seats2", "")},
		{seats, parse("b", "", "ann:x@tcp(127.0.0.2:3306)/pay")},
		{seats, parse("b", "", "ann:x@tcp(localhost:3306)/pay2")},
	} {
		if DirectoryName(others) == name {
			t.Errorf("%v have the same name", others)
		}
	}
}
