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

	"github.com/concordat-tx/concordat/test/cluster"
)

// A transaction's life, at the leader and at a follower, which forwards.
func TestSubmitGetAbort(t *testing.T) {
	w := shared(t)
	for name, i := range map[string]int{"leader": w.leader(), "follower": w.follower()} {
		id := "booking-" + name
		r := w.submit(i, `"id": "`+id+`", "wait": "COMPLETED", "timeout": "5s", `,
			`seats {"op": "put", "key": "`+id+`", "value": 2}, {"op": "get", "key": "`+id+`"}`, `payments {"op": "put", "key": "`+id+`", "value": "paid"}`)
		r.Expect(t, http.StatusOK, `"outcome":"COMMIT"`, `"state":"STATE_COMMITTED"`, `"result":{"results":[`, `"pending":[]`)
		w.get((i+1)%3, "/v1/transactions/"+id).Expect(t, http.StatusOK, `"outcome":"COMMIT"`, `"id":"`+id+`"`)
		w.eventually("the node's own copy has it", func() bool {
			r := w.get(i, "/v1/transactions/"+id+"?stale=true")
			return r.Status == http.StatusOK && strings.Contains(r.Body, `"outcome":"COMMIT"`)
		})
		// The first outcome stands.
		w.post(i, "/v1/transactions/"+id+":abort", `{"message": "too late"}`).Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
	}
	i := w.follower()
	// An abort is an answer.
	w.submit(i, `"id": "full", `, `seats {"op": "add", "key": "none", "delta": -1, "min": 0}`).
		Expect(t, http.StatusOK, `"outcome":"ABORT"`, `"code":"CONDITION"`, `"participant":"seats"`)
	w.post(i, "/v1/transactions/never:abort", "").Expect(t, http.StatusOK, `"outcome":"ABORT"`)
	w.submit(i, `"id": "never", `, `seats {"op": "get", "key": "a"}`).Expect(t, http.StatusOK, `"outcome":"ABORT"`)
	// Without an id the node makes one, which can be asked for.
	id, _ := parse(t, w.submit(i, "", `seats {"op": "get", "key": "a"}`))["id"].(string)
	w.get(w.leader(), "/v1/transactions/"+id).Expect(t, http.StatusOK, `"id":"`+id+`"`)
}

// Integers are never turned into floats, in either direction.
func TestIntegersStayWhole(t *testing.T) {
	w := shared(t)
	for _, n := range []string{"9223372036854775807", "-9223372036854775808", "9007199254740993", "0", "-1"} {
		w.submit(w.follower(), `"wait": "COMPLETED", `, `seats {"op": "put", "key": "n", "value": `+n+`}, {"op": "put", "key": "list", "value": [`+n+`, "a"]}`).
			Expect(t, http.StatusOK, `"outcome":"COMMIT"`)
		w.submit(w.follower(), "", `seats {"op": "check", "key": "n", "equals": `+n+`}, {"op": "get", "key": "n"}, {"op": "get", "key": "list"}`).
			Expect(t, http.StatusOK, `"outcome":"COMMIT"`, `"value":`+n+`}`, `[`+n+`,"a"]`)
	}
	// One too many is refused with the field and the limit; a float is no integer.
	for _, n := range []string{"9223372036854775808", "1.0", "1e3", "-0.5", "1e400"} {
		w.submit(0, "", `seats {"op": "put", "key": "n", "value": `+n+`}`).
			Expect(t, http.StatusOK, `"outcome":"ABORT"`, `"code":"INVALID"`, "ops[0].value: an integer from -9223372036854775808 to 9223372036854775807")
	}
	// 64-bit fields of the protos are taken as numbers and as strings, to the last digit, and shown as strings.
	for _, since := range []string{"18446744073709551615", `"18446744073709551615"`} {
		w.submit(0, `"since": `+since+`, `, `seats {"op": "get", "key": "n"}`).Expect(t, http.StatusOK, `"index":"`)
	}
}

// Requests with the same Idempotency-Key are one transaction, at every node.
func TestIdempotencyKey(t *testing.T) {
	w := shared(t)
	charge := func(node int, fields, key string) cluster.Response {
		return w.submitWith(node, http.Header{"Idempotency-Key": {key}}, fields, `seats {"op": "add", "key": "ann", "delta": -100}`)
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
		w.submit(0, "", `seats {"op": "get", "key": "ann"}`).Expect(t, http.StatusOK, fmt.Sprintf(`"value":%d`, -100*(i+1)))
	}
	for _, test := range []struct{ fields, key, field string }{
		{`"id": "b", `, `"a"`, "id"}, {`"id": "", `, `"a"`, "id"}, {"", `""`, "Idempotency-Key"}, {"", `"a`, "Idempotency-Key"},
	} {
		expectRefused(t, charge(0, test.fields, test.key), http.StatusBadRequest, test.field)
	}
	charge(0, `"id": "a", `, `"a"`).Expect(t, http.StatusOK)
}

// The same id with the same content, however its JSON is written, gets the first answer;
// with other content the error says what became of the first transaction.
func TestSameContentWrittenOtherwise(t *testing.T) {
	w := shared(t)
	submit := func(node int, branches string) cluster.Response {
		return w.post(node, "/v1/transactions", `{"id": "o-1", "wait": "COMPLETED", "branches": [`+branches+`]}`)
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
	submit(0, strings.Replace(a, "993", "992", 1)+","+b).
		Expect(t, http.StatusConflict, `"reason":"ID_REUSED"`, `"state":"STATE_COMMITTED"`, `"outcome":"COMMIT"`)
}

// One caller that goes on at the decision never meets a conflict with its own last transaction.
func TestOneCallerOnOneKey(t *testing.T) {
	t.Parallel()
	w := fresh(t)
	cluster.SubmitRepeatedly(t, w.Nodes, 1, 200, cluster.Branch("payments", `{"op":"add","key":"ben","delta":-1}`), cluster.Branch("seats", `{"op":"add","key":"LH2","delta":1}`))
}

// Callers that want the same keys all commit, and Get, List, Watch and another Submit of the id show that.
func TestTenCallersOnOneKey(t *testing.T) {
	t.Parallel()
	w := fresh(t)
	const callers, each = 10, 20
	ends := w.watch(0, "?state=committed&state=aborted")
	var all sync.WaitGroup
	for c := range callers {
		all.Go(func() {
			for i := range each {
				id := fmt.Sprintf("ten-%d-%d", c, i)
				submit := func(node int) cluster.Response {
					return w.submit(node%3, `"id": "`+id+`", "wait": "COMPLETED", `, `payments {"op": "add", "key": "ann", "delta": -1}`, `seats {"op": "add", "key": "LH1", "delta": 1}`)
				}
				for n, r := range []cluster.Response{submit(c), w.get(c%3, "/v1/transactions/"+id), submit(c + 1)} {
					if !strings.Contains(r.Body, `"outcome":"COMMIT"`) || !strings.Contains(r.Body, `"id":"`+id+`"`) {
						t.Errorf("request %d about %s: %d %s %v", n, id, r.Status, r.Body, r.Err)
					}
				}
			}
		})
	}
	all.Wait()
	if ids, _ := w.pages(t, w.leader(), "state=committed&limit=1000&after=ten"); len(slices.DeleteFunc(ids, func(id string) bool { return !strings.HasPrefix(id, "ten-") })) != callers*each {
		t.Errorf("not every commit is listed: %v", ids)
	}
	w.eventually("Watch shows every end", func() bool {
		seen := strings.Join(ends.changes(), "\n")
		if strings.Count(seen, "ten-") > callers*each || strings.Contains(seen, "ABORTED") {
			t.Fatalf("Watch shows %s", seen)
		}
		return strings.Count(seen, "ten-") == callers*each
	})
	w.submit(w.leader(), "", `seats {"op": "get", "key": "LH1"}`).Expect(t, http.StatusOK, fmt.Sprintf(`"value":%d`, callers*each))
}

// pages reads a list to its end, as a client does, and returns its ids and the number of pages.
func (w *world) pages(t *testing.T, node int, query string) (ids []string, count int) {
	t.Helper()
	for after := ""; ; count++ {
		r := w.get(node, "/v1/transactions?"+query+after)
		var page struct {
			Transactions []struct{ ID string }
			More         bool
			Next         string
		}
		if err := json.Unmarshal([]byte(r.Body), &page); err != nil || r.Status != http.StatusOK || !page.More && page.Next != "" {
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

// Pages, order and filters of a list.
func TestLists(t *testing.T) {
	t.Parallel()
	w := fresh(t)
	begun := time.Now()
	var all, aborted, atPayments []string
	for _, n := range []int{7, 3, 9, 1, 5, 8, 2} { // not in order of the ids
		id, branch := fmt.Sprintf("t-%d", n), `seats {"op": "put", "key": "k", "value": 1}`
		if n%2 == 0 {
			branch = `payments {"op": "check", "key": "k", "exists": true}`
			aborted, atPayments = append(aborted, id), append(atPayments, id)
		}
		w.submit(0, `"id": "`+id+`", "wait": "COMPLETED", `, branch).Expect(t, http.StatusOK)
		all = append(all, id)
	}
	w.hold("payments")
	w.leaveHeld(0, `payments {"op": "get", "key": "k"}`)
	all, atPayments = append(all, "held"), append(atPayments, "held")
	w.eventually("every node's copy has all of it", func() bool {
		for i := range w.Nodes {
			finished, _ := w.pages(t, i, "state=committed&state=aborted")
			unfinished, _ := w.pages(t, i, "state=unfinished")
			if len(finished) != 7 || len(unfinished) != 1 {
				return false
			}
		}
		return true
	})
	sorted, newest := slices.Sorted(slices.Values(all)), slices.Clone(all)
	slices.Reverse(newest)
	for query, want := range map[string][]string{
		"": sorted, "order=id": sorted, "order=oldest": all, "order=newest": newest, "limit=1000": sorted,
		"order=oldest&state=aborted": aborted, "state=preparing": {"held"}, "unfinished=true": {"held"}, "unfinished=false": sorted,
		"order=oldest&participant=payments": atPayments, "participant=nobody": nil, "needs_operator=true": nil, "state=committing": nil,
		"order=newest&state=aborted&participant=payments": {"t-2", "t-8"}, "after=t-7": {"t-8", "t-9"}, "min_age=1h": nil, "min_age=0s": sorted,
	} {
		for i := range w.Nodes {
			if got, _ := w.pages(t, i, query); !slices.Equal(got, want) {
				t.Errorf("%q at node %d: %v, want %v", query, i, got, want)
			}
		}
		// The same, by pages of each size.
		for size := 1; size <= 3 && !strings.Contains(query, "limit") && !strings.Contains(query, "after"); size++ {
			got, count := w.pages(t, size%3, fmt.Sprintf("%s&limit=%d", query, size))
			if !slices.Equal(got, want) || count > len(want)/size+1 {
				t.Errorf("%q by %d: %d pages, %v, want %v", query, size, count, got, want)
			}
		}
	}
	w.eventually("all are old enough", func() bool {
		got, _ := w.pages(t, 1, "min_age="+(time.Since(begun)/2).String())
		return len(got) == len(all)
	})
	for query, field := range map[string]string{
		"limit=1001": "limit", "limit=-1": "limit", "limit=x": "limit", "limit=1&limit=2": "limit", "limit=": "limit", "state=open": "state", "state=": "state",
		"order=random": "order", "order=oldest&after=xyz": "after", "participant=A": "participant", "min_age=-1s": "min_age", "min_age=5": "min_age",
		"unfinished=1": "unfinished", "colour=red": "colour", "LIMIT=5": "LIMIT", "states=committed": "states", "%zz=1": "query", "limit=1;order=id": "query",
		"participant=%ff": "participant",
	} {
		expectRefused(t, w.get(1, "/v1/transactions?"+query), http.StatusBadRequest, field)
	}
}

// The operators' routes.
func TestOperatorsRoutes(t *testing.T) {
	t.Parallel()
	w := fresh(t)
	leader, i := w.leader(), w.follower()
	w.Reachable(len(participants))
	w.get(i, "/v1/cluster").Expect(t, http.StatusOK, `"role":"Follower"`, `"voter":true`)
	w.get(leader, "/v1/cluster").Expect(t, http.StatusOK, `"role":"Leader"`, `"ready":true`)
	w.get(i, "/v1/participants").Expect(t, http.StatusOK, `"name":"seats"`, `"state":"active"`, `"reachable":true`)
	w.get(i, "/v1/alerts").Expect(t, http.StatusOK, `"alerts":[]`)
	w.get(i, "/v1/alerts?local=true").Expect(t, http.StatusOK, `"alerts":[]`)
	w.post(i, "/v1/participants/seats:retry", "").Expect(t, http.StatusOK, `"transactions":0`)
	w.post(i, "/v1/participants/unknown:retry", "{}").Expect(t, http.StatusConflict, `"PARTICIPANT_UNKNOWN"`)
	w.post(i, "/v1/transactions/nothing:retry", "").Expect(t, http.StatusNotFound)
	w.post(i, "/v1/transactions/nothing:resolve", `{"acknowledge": true}`).Expect(t, http.StatusNotFound)
	w.send(i, http.MethodDelete, "/v1/participants/spare?operator=ann", nil, "").Expect(t, http.StatusOK, `"state":"removed"`)
	w.submit(i, "", `spare {"op": "get", "key": "a"}`).Expect(t, http.StatusConflict, `"participant":"spare"`)
	to := (leader + 1) % 3
	// The answer is lost if the node that was asked to forward sees the new leader first; so it is repeated, with from.
	w.eventually("the other one has announced itself and takes the leadership", func() bool {
		r := w.post((leader+2)%3, "/v1/cluster:transfer", fmt.Sprintf(`{"node": "n%d", "from": "n%d"}`, to+1, leader+1))
		if r.Status == http.StatusServiceUnavailable {
			return false
		}
		r.Expect(t, http.StatusOK, fmt.Sprintf(`"former":"n%d"`, leader+1), fmt.Sprintf(`"leader":"n%d"`, to+1))
		return true
	})
	w.eventually("the other one leads", func() bool { return w.leader() == to })
}

// Pages that are not of the interface itself.
func TestPages(t *testing.T) {
	w := shared(t)
	for path, part := range map[string]string{
		"/": "/v1/transactions/{id}:abort", "/healthz": "ok", "/readyz": "ok: ", "/metrics": "concordat_", "/openapi.json": `"openapi": "3.`,
	} {
		w.get(0, path).Expect(t, http.StatusOK, part)
		w.send(0, http.MethodHead, path, nil, "").Expect(t, http.StatusOK)
		r := w.post(0, path, "{}")
		if r.Status != http.StatusMethodNotAllowed || r.Header.Get("Allow") == "" || failure(t, r).Code != "UNIMPLEMENTED" {
			t.Errorf("POST %s: %d %v %s", path, r.Status, r.Header, r.Body)
		}
	}
}
