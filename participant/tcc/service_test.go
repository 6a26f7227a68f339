package tcc

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// booking is the payload of a try.
type booking struct {
	Flight string `json:"flight"`
	Seats  int    `json:"seats"`
}

const capacity = 1000

// ledgerEntry is the state of one reservation and the calls made for it, in order.
type ledgerEntry struct {
	Booking booking
	State   string // reserved, confirmed, cancelled
	Events  []string
}

// service is a TCC service on a real listener.
type service struct {
	t      testing.TB
	server *httptest.Server

	mu            sync.Mutex // guards all below
	entries       map[string]ledgerEntry
	before, after hook
}

// A hook runs before or after the service processes a call. It returns true if it has written the response.
type hook = func(call, key string, w http.ResponseWriter) bool

var testSecret = mustSecret("a secret of the tests, long enough")

func mustSecret(text string) Secret {
	s, err := NewSecret([]byte(text))
	if err != nil {
		panic(err)
	}
	return s
}

func newService(t testing.TB) *service {
	t.Helper()
	s := &service{t: t, entries: map[string]ledgerEntry{}}
	s.server = httptest.NewServer(s)
	t.Cleanup(func() {
		s.server.CloseClientConnections()
		s.server.Close()
	})
	return s
}

func (s *service) setHooks(before, after hook) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.before = before
	s.after = after
}

func (s *service) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return
	}
	if err := testSecret.Verify(r, body, time.Now()); err != nil {
		http.Error(w, err.Error(), http.StatusUnauthorized)
		return
	}
	call := strings.TrimPrefix(r.URL.Path, "/")
	key := r.Header.Get(HeaderBranch)
	s.mu.Lock()
	before := s.before
	after := s.after
	s.mu.Unlock()
	if before != nil && before(call, key, w) {
		return
	}
	status, text := s.do(call, key, body)
	if after != nil && after(call, key, w) {
		return
	}
	w.WriteHeader(status)
	_, _ = io.WriteString(w, text)
}

// do processes one call atomically, as docs/guides/tcc.md specifies.
func (s *service) do(call, key string, body []byte) (status int, text string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.entries[key]
	status = http.StatusOK
	switch state := l.State; {
	case call == callTry && state == "":
		if err := json.Unmarshal(body, &l.Booking); err != nil {
			return http.StatusInternalServerError, err.Error()
		}
		if l.Booking.Seats+s.booked(l.Booking.Flight) > capacity {
			return http.StatusConflict, fmt.Sprintf("flight %s has no %d seats left", l.Booking.Flight, l.Booking.Seats)
		}
		l.State = "reserved"
	case call == callTry && state == "cancelled":
		status = http.StatusConflict
		text = "cancelled before"
	case call == callConfirm && state == "reserved":
		l.State = "confirmed"
	case call == callCancel && (state == "" || state == "reserved"):
		l.State = "cancelled"
	case call == callConfirm && state != "confirmed", call == callCancel && state == "confirmed":
		status = http.StatusConflict
		text = "it is " + cmp.Or(state, "unknown") + " here"
	}
	if call == callTry && status == http.StatusOK {
		text = fmt.Sprintf(`{"seats":%d}`, l.Booking.Seats)
	}
	l.Events = append(slices.Clip(l.Events), fmt.Sprintf("%s %d", call, status))
	s.entries[key] = l
	return status, text
}

// booked counts seats that are reserved or confirmed.
func (s *service) booked(flight string) (n int) {
	for _, l := range s.entries {
		if l.Booking.Flight == flight && l.State != "cancelled" {
			n += l.Booking.Seats
		}
	}
	return n
}

// ledger returns a copy of all entries by key.
func (s *service) ledger() map[string]ledgerEntry {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.entries)
}

// confirmed counts the confirmed seats of a flight.
func (s *service) confirmed(flight string) (n int64) {
	for _, l := range s.ledger() {
		if l.Booking.Flight == flight && l.State == "confirmed" {
			n += int64(l.Booking.Seats)
		}
	}
	return n
}

// checkSettled checks that no reservation is left and that no try followed a confirm or cancel. Unless calls
// were lost, it also checks that each key started with a try and that no call was repeated.
func (s *service) checkSettled(lost bool) {
	s.t.Helper()
	entries := s.ledger()
	for _, key := range slices.Sorted(maps.Keys(entries)) {
		l := entries[key]
		if l.State == "reserved" {
			s.t.Errorf("%s is still reserved: %q", key, l.Events)
		}
		for i, e := range l.Events {
			first := i == 0
			again := !first && l.Events[i-1] == e
			switch call, _, _ := strings.Cut(e, " "); {
			case first && call != callTry && !lost:
				s.t.Errorf("%s began with %q: %q", key, e, l.Events)
			case again && !lost:
				s.t.Errorf("%s saw %q twice: %q", key, e, l.Events)
			case call == callTry && !first && !again:
				s.t.Errorf("%s saw a late try: %q", key, l.Events)
			}
		}
	}
}
