package http

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

// Submit, Get and Abort work at the leader and, by forwarding, at a follower.
func TestSubmitGetAbort(t *testing.T) {
	env := shared(t)
	for name, i := range map[string]int{"leader": env.leader(), "follower": env.follower()} {
		id := "booking-" + name
		r := env.submit(i, `"id": "`+id+`", "wait": "COMPLETED", "timeout": "5s", `,
			`seats {"op": "put", "key": "`+id+`", "value": 2}, {"op": "get", "key": "`+id+`"}`, `payments {"op": "put", "key": "`+id+`", "value": "paid"}`)
		r.Expect(t, http.StatusOK, `"outcome":"COMMIT"`, `"state":"STATE_COMMITTED"`, `"result":{"results":[`, `"pending":[]`)
		env.get((i+1)%3, "/v1/transactions/"+id).Expect(t, http.StatusOK, `"outcome":"COMMIT"`, `"id":"`+id+`"`)
		eventually.True(env.t, "the node's own copy has it", func() bool {
			r := env.get(i, "/v1/transactions/"+id+"?stale=true")
			return r.Status == http.StatusOK && strings.Contains(r.Body, `"outcome":"COMMIT"`)
		})
		// The first outcome stands.
		env.post(i, "/v1/transactions/"+id+":abort", `{"message": "too late"}`).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
	}
	i := env.follower()
	// An abort is a result, not an error.
	env.submit(i, `"id": "full", `, `seats {"op": "add", "key": "none", "delta": -1, "min": 0}`).
		Expect(t, http.StatusOK, `"outcome":"ABORT"`, `"code":"CONDITION"`, `"participant":"seats"`)
	env.post(i, "/v1/transactions/never:abort", "").Expect(t, http.StatusOK, `"outcome":"ABORT"`)
	env.submit(i, `"id": "never", `, `seats {"op": "get", "key": "a"}`).Expect(t, http.StatusOK, `"outcome":"ABORT"`)
	// Without an id, the node generates one.
	id, _ := parse(t, env.submit(i, "", `seats {"op": "get", "key": "a"}`))["id"].(string)
	env.get(env.leader(), "/v1/transactions/"+id).Expect(t, http.StatusOK, `"id":"`+id+`"`)
}

// Integers are never turned into floats, in either direction.
func TestIntegersKeepPrecision(t *testing.T) {
	env := shared(t)
	for _, n := range []string{"9223372036854775807", "-9223372036854775808", "9007199254740993", "0", "-1"} {
		env.submit(env.follower(), `"wait": "COMPLETED", `, `seats {"op": "put", "key": "n", "value": `+n+`}, {"op": "put", "key": "list", "value": [`+n+`, "a"]}`).
			Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
		env.submit(env.follower(), "", `seats {"op": "check", "key": "n", "equals": `+n+`}, {"op": "get", "key": "n"}, {"op": "get", "key": "list"}`).
			Expect(t, http.StatusOK, `"outcome":"COMMIT"`, `"value":`+n+`}`, `[`+n+`,"a"]`)
	}
	// Overflows and floats are rejected with the field and its limit.
	for _, n := range []string{"9223372036854775808", "1.0", "1e3", "-0.5", "1e400"} {
		env.submit(0, "", `seats {"op": "put", "key": "n", "value": `+n+`}`).
			Expect(t, http.StatusOK, `"outcome":"ABORT"`, `"code":"INVALID"`, "ops[0].value: expected an integer from -9223372036854775808 to 9223372036854775807")
	}
	// 64-bit fields accept numbers and strings at full precision, and are returned as strings.
	for _, since := range []string{"9223653511831486463", `"9223653511831486463"`} {
		env.submit(0, `"since": `+since+`, `, `seats {"op": "get", "key": "n"}`).Expect(t, http.StatusOK, `"index":"`)
	}
}

// Requests with the same Idempotency-Key are one transaction, at every node.
func TestIdempotencyKey(t *testing.T) {
	env := shared(t)
	charge := func(node int, fields, key string) cluster.Response {
		return env.submitWith(node, http.Header{"Idempotency-Key": {key}}, fields, `seats {"op": "add", "key": "ann", "delta": -100}`)
	}
	for i, test := range []struct{ keys, id string }{
		{`"order-1" order-1`, "order-1"},
		{`"8e03978e-40d5-43e8-bc93-6894a57f9324"`, "8e03978e-40d5-43e8-bc93-6894a57f9324"},
		{`"orders/2" orders/2`, "key-fc05e16589cbefc09a567f1161ddc5e2"},
		{`"say\"hi\""`, ""},
	} {
		ids := map[string]bool{}
		for n, key := range strings.Fields(test.keys + " " + test.keys) {
			r := charge((i+n)%3, "", key)
			r.Expect(t, http.StatusOK)
			ids[fmt.Sprint(parse(t, r)["id"])] = true
		}
		if len(ids) != 1 || test.id != "" && !ids[test.id] {
			t.Errorf("%s: ids %v, want %s", test.keys, ids, test.id)
		}
		env.submit(0, "", `seats {"op": "get", "key": "ann"}`).Expect(t, http.StatusOK, fmt.Sprintf(`"value":%d`, -100*(i+1)))
	}
	for _, test := range []struct{ fields, key, field string }{
		{`"id": "b", `, `"a"`, "id"}, {`"id": "", `, `"a"`, "id"}, {"", `""`, "Idempotency-Key"}, {"", `"a`, "Idempotency-Key"},
	} {
		expectRejected(t, charge(0, test.fields, test.key), http.StatusBadRequest, test.field)
	}
	charge(0, `"id": "a", `, `"a"`).Expect(t, http.StatusOK)
}

// A retry with equivalent JSON gets the first outcome. With different content, the error includes that outcome.
func TestEquivalentJSONIsTheSameContent(t *testing.T) {
	env := shared(t)
	submit := func(node int, branches string) cluster.Response {
		return env.post(node, "/v1/transactions", `{"id": "o-1", "wait": "COMPLETED", "branches": [`+branches+`]}`)
	}
	const a, b = `{"participant":"seats","payload":{"ops":[{"op":"add","key":"é","delta":9007199254740993}]}}`, `{"participant":"payments","payload":{"ops":[{"op":"get","key":"k"}]}}`
	first := submit(0, a+","+b)
	first.Expect(t, http.StatusOK)
	for i, same := range []string{
		`{"participant":"seats","payload":{ "ops": [ {"delta":9007199254740993, "key":"\u00e9", "op":"add"} ] }},` + b,
		b + "," + a,
	} {
		r := submit(i+1, same)
		r.Expect(t, http.StatusOK)
		if got, want := fmt.Sprint(parse(t, r)["attempt"]), fmt.Sprint(parse(t, first)["attempt"]); got != want {
			t.Errorf("%s: attempt %s, the first was %s", same, got, want)
		}
	}
	reused := submit(0, strings.Replace(a, "993", "992", 1)+","+b)
	reused.Expect(t, http.StatusConflict, `"reason":"ID_REUSED"`, `"state":"STATE_COMMITTED"`, `"outcome":"COMMIT"`)
	if strings.Contains(reused.Body, "new id") {
		t.Errorf("the advice would run the order twice: %s", reused.Body)
	}
}

// A caller that continues right after each decision never conflicts with its own previous transaction.
func TestOneRow(t *testing.T) {
	testgroup.Contention(t)
	env := shared(t)
	cluster.Contend(t, env.Nodes, 200, 0, cluster.Branch("payments", `{"op":"add","key":"ben","delta":-1}`), cluster.Branch("seats", `{"op":"add","key":"LH2","delta":1}`))
}

// Callers that contend for the same keys all commit, and Get, List, Watch and a retried Submit agree.
func TestTenCallersOnOneKey(t *testing.T) {
	env := shared(t)
	env.awaitIdle()
	const callers, each = 10, 20
	ends := env.watch(0, "?state=committed&state=aborted")
	var all sync.WaitGroup
	for c := range callers {
		all.Go(func() {
			for i := range each {
				id := fmt.Sprintf("ten-%d-%d", c, i)
				submit := func(node int) cluster.Response {
					return env.submit(node%3, `"id": "`+id+`", "wait": "COMPLETED", `, `payments {"op": "add", "key": "ann", "delta": -1}`, `seats {"op": "add", "key": "LH1", "delta": 1}`)
				}
				for n, r := range []cluster.Response{submit(c), env.get(c%3, "/v1/transactions/"+id), submit(c + 1)} {
					if !strings.Contains(r.Body, `"outcome":"COMMIT"`) || !strings.Contains(r.Body, `"id":"`+id+`"`) {
						t.Errorf("request %d about %s: %d %s %v", n, id, r.Status, r.Body, r.Err)
					}
				}
			}
		})
	}
	all.Wait()
	if ids, _ := env.pages(t, env.leader(), "state=committed&limit=1000&after=ten"); len(slices.DeleteFunc(ids, func(id string) bool { return !strings.HasPrefix(id, "ten-") })) != callers*each {
		t.Errorf("not every commit is listed: %v", ids)
	}
	eventually.True(env.t, "Watch shows every end", func() bool {
		seen := strings.Join(ends.changes(), "\n")
		if strings.Count(seen, "ten-") > callers*each || strings.Contains(seen, "ABORTED") {
			t.Fatalf("Watch shows %s", seen)
		}
		return strings.Count(seen, "ten-") == callers*each
	})
	env.submit(env.leader(), "", `seats {"op": "get", "key": "LH1"}`).Expect(t, http.StatusOK, fmt.Sprintf(`"value":%d`, callers*each))
}

// pages reads a list to its end, as a client does, and returns its ids and the number of pages.
func (env *testEnv) pages(t *testing.T, node int, query string) (ids []string, count int) {
	t.Helper()
	for after := ""; ; count++ {
		r := env.get(node, "/v1/transactions?"+query+after)
		var page struct {
			Transactions []struct{ ID string }
			More         bool
			Next         string
		}
		if err := json.Unmarshal([]byte(r.Body), &page); err != nil || r.Status != http.StatusOK || page.More != (page.Next != "") {
			t.Fatalf("%s: %d %s %v", query, r.Status, r.Body, err)
		}
		for _, x := range page.Transactions {
			ids = append(ids, x.ID)
		}
		if !page.More {
			return ids, count + 1
		}
		after = "&after=" + page.Next
	}
}

func TestLists(t *testing.T) {
	t.Parallel()
	env := fresh(t, "seats", "payments")
	begun := time.Now()
	var all, aborted, atPayments []string
	for _, n := range []int{7, 3, 9, 1, 5, 8, 2} { // not in order of the ids
		id := fmt.Sprintf("t-%d", n)
		branch := `seats {"op": "put", "key": "k", "value": 1}`
		if n%2 == 0 {
			branch = `payments {"op": "check", "key": "k", "exists": true}`
			aborted = append(aborted, id)
			atPayments = append(atPayments, id)
		}
		env.submit(0, `"id": "`+id+`", "wait": "COMPLETED", `, branch).Expect(t, http.StatusOK)
		all = append(all, id)
	}
	env.hold("payments")
	env.beginHeld(0, `payments {"op": "get", "key": "k"}`)
	all = append(all, "held")
	atPayments = append(atPayments, "held")
	eventually.True(env.t, "every node's copy has all of it", func() bool {
		for i := range env.Nodes {
			finished, _ := env.pages(t, i, "state=committed&state=aborted")
			unfinished, _ := env.pages(t, i, "state=unfinished")
			if len(finished) != 7 || len(unfinished) != 1 {
				return false
			}
		}
		return true
	})
	sorted := slices.Sorted(slices.Values(all))
	newest := slices.Clone(all)
	slices.Reverse(newest)
	for query, want := range map[string][]string{
		"": sorted, "order=id": sorted, "order=oldest": all, "order=newest": newest, "limit=1000": sorted,
		"order=oldest&state=aborted": aborted, "state=preparing": {"held"}, "unfinished=true": {"held"}, "unfinished=false": sorted,
		"order=oldest&participant=payments": atPayments, "participant=nobody": nil, "needs_operator=true": nil, "state=committing": nil,
		"order=newest&state=aborted&participant=payments": {"t-2", "t-8"}, "after=t-7": {"t-8", "t-9"}, "min_age=1h": nil, "min_age=0s": sorted,
		"min_age=0s&participant=payments": {"held", "t-2", "t-8"},
	} {
		for i := range env.Nodes {
			if got, _ := env.pages(t, i, query); !slices.Equal(got, want) {
				t.Errorf("%q at node %d: %v, want %v", query, i, got, want)
			}
		}
		// The same, by pages of each size.
		for size := 1; size <= 3 && !strings.Contains(query, "limit") && !strings.Contains(query, "after"); size++ {
			got, count := env.pages(t, size%3, fmt.Sprintf("%s&limit=%d", query, size))
			if !slices.Equal(got, want) || count > len(want)/size+1 {
				t.Errorf("%q by %d: %d pages, %v, want %v", query, size, count, got, want)
			}
		}
	}
	eventually.True(env.t, "all are old enough", func() bool {
		got, _ := env.pages(t, 1, "min_age="+(time.Since(begun)/2).String())
		return len(got) == len(all)
	})
	for query, field := range map[string]string{
		"limit=1001": "limit", "limit=-1": "limit", "limit=x": "limit", "limit=1&limit=2": "limit", "limit=": "limit", "state=open": "state", "state=": "state",
		"order=random": "order", "order=oldest&after=xyz": "after", "participant=A": "participant", "min_age=-1s": "min_age", "min_age=5": "min_age",
		"unfinished=1": "unfinished", "colour=red": "colour", "LIMIT=5": "LIMIT", "states=committed": "states", "%zz=1": "query", "limit=1;order=id": "query",
		"participant=%ff": "participant",
	} {
		expectRejected(t, env.get(1, "/v1/transactions?"+query), http.StatusBadRequest, field)
	}
}

func TestOperatorsRoutes(t *testing.T) {
	env := shared(t)
	env.awaitIdle()
	leader := env.leader()
	i := env.follower()
	env.Reachable(len(participants))
	env.get(i, "/v1/cluster").Expect(t, http.StatusOK, `"role":"Follower"`, `"voter":true`)
	env.get(leader, "/v1/cluster").Expect(t, http.StatusOK, `"role":"Leader"`, `"ready":true`)
	env.get(i, "/v1/participants").Expect(t, http.StatusOK, `"name":"seats"`, `"state":"active"`, `"reachable":true`)
	env.get(i, "/v1/alerts").Expect(t, http.StatusOK, `"alerts":[]`)
	env.get(i, "/v1/alerts?local=true").Expect(t, http.StatusOK, `"alerts":[]`)
	env.post(i, "/v1/participants/seats:retry", "").Expect(t, http.StatusOK, `"transactions":0`)
	env.post(i, "/v1/participants/unknown:retry", "{}").Expect(t, http.StatusConflict, `"PARTICIPANT_UNKNOWN"`)
	env.post(i, "/v1/transactions/nothing:retry", "").Expect(t, http.StatusNotFound)
	env.post(i, "/v1/transactions/nothing:resolve", `{"acknowledge": true}`).Expect(t, http.StatusNotFound)
	env.send(i, http.MethodDelete, "/v1/participants/spare", nil, "").Expect(t, http.StatusOK, `"state":"removed"`)
	env.submit(i, "", `spare {"op": "get", "key": "a"}`).Expect(t, http.StatusConflict, `"participant":"spare"`)
	env.post(i, "/v1/participants", `{"name": "spare", "endpoints": ["`+env.Participants["spare"].Endpoint+`"]}`).Expect(t, http.StatusOK, `"state":"active"`)
	to := (leader + 1) % 3
	// The response is lost if the forwarding node sees the new leader first. With from, a retry is safe.
	eventually.True(env.t, "the other one has announced itself and takes the leadership", func() bool {
		r := env.post((leader+2)%3, "/v1/cluster:transfer", fmt.Sprintf(`{"node": "n%d", "from": "n%d"}`, to+1, leader+1))
		if r.Status == http.StatusServiceUnavailable {
			return false
		}
		r.Expect(t, http.StatusOK, fmt.Sprintf(`"former":"n%d"`, leader+1), fmt.Sprintf(`"leader":"n%d"`, to+1))
		return true
	})
	eventually.True(env.t, "the other one leads", func() bool { return env.leader() == to })
}

// Paths outside /v1 accept only GET and HEAD.
func TestPages(t *testing.T) {
	env := shared(t)
	for path, part := range map[string]string{
		"/": "/v1/transactions/{id}:abort", "/healthz": "ok", "/readyz": "ok: ", "/metrics": "concordat_", "/openapi.json": `"openapi": "3.`,
	} {
		env.get(0, path).Expect(t, http.StatusOK, part)
		env.send(0, http.MethodHead, path, nil, "").Expect(t, http.StatusOK)
		r := env.post(0, path, "{}")
		if r.Status != http.StatusMethodNotAllowed || r.Header.Get("Allow") == "" || parseError(t, r).Code != "UNIMPLEMENTED" {
			t.Errorf("POST %s: %d %v %s", path, r.Status, r.Header, r.Body)
		}
	}
}
