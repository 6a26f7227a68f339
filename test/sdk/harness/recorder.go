package harness

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
)

// A Trip is the SQL that a client has sent in one round trip.
type Trip struct {
	Statements []string
	// Error is the SQLSTATE of PostgreSQL's error, or the number of that of MariaDB or MySQL.
	Error string
}

// A Recorder is a TCP proxy that notes the SQL that a database server is asked to execute. It leaves out the round trips
// that execute nothing, such as those in which a driver prepares a statement. It does not understand TLS.
type Recorder struct {
	mu    sync.Mutex // also guards the sessions
	trips []*Trip
}

// Record returns a pool that connects through the recorder until the test ends.
func (r *Recorder) Record(t testing.TB, p Pool) Pool {
	serverPort := p.Port
	p.Port = accept(t, func(client net.Conn) {
		var s session = &mySQLSession{recorder: r}
		if p.Kind.IsPostgres() {
			s = &postgresSession{recorder: r, prepared: map[string]string{}}
		}
		forward(client, serverPort, r.reader(s.request), r.reader(s.response))
	})
	return p
}

// Take returns the round trips since its last call.
func (r *Recorder) Take() (trips []Trip) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, trip := range r.trips {
		trips = append(trips, *trip)
	}
	r.trips = nil
	return trips
}

func (r *Recorder) newTrip() *Trip {
	trip := new(Trip)
	r.trips = append(r.trips, trip)
	return trip
}

// reader passes a stream to read, one message at a time.
func (r *Recorder) reader(read func(data []byte) int) io.Writer {
	var unread []byte
	return OnWrite(func(data []byte) {
		r.mu.Lock()
		defer r.mu.Unlock()
		unread = append(unread, data...)
		for n := read(unread); n > 0; n = read(unread) {
			unread = unread[n:]
		}
	})
}

// A session follows one connection. Each method reads the first message of data and returns its length, or returns 0 if
// that message is incomplete.
type session interface {
	request(data []byte) int
	response(data []byte) int
}

// postgresSession ends a round trip at each Sync or Query message, so the result does not depend on timing.
type postgresSession struct {
	recorder *Recorder
	started  bool
	prepared map[string]string // the SQL of each prepared statement
	bound    string            // the SQL of the last Bind message, with its parameters
	open     *Trip             // nil until a statement of the next round trip has been sent
	awaited  []*Trip           // the round trips without a complete response; nil for one that executes nothing
}

// postgresMessage returns the first message of data. n is 0 if it is incomplete.
func postgresMessage(data []byte) (kind byte, body []byte, n int) {
	if len(data) < 5 {
		return 0, nil, 0
	}
	if n = 1 + int(binary.BigEndian.Uint32(data[1:])); n > len(data) {
		return 0, nil, 0
	}
	return data[0], data[5:n], n
}

func cutString(data []byte) (text string, rest []byte) {
	before, rest, _ := bytes.Cut(data, []byte{0})
	return string(before), rest
}

func (s *postgresSession) request(data []byte) int {
	if !s.started { // neither the startup message nor a request for encryption before it has a kind
		const encryptionRequestSize = 4
		_, body, n := postgresMessage(append([]byte{0}, data...))
		s.started = len(body) > encryptionRequestSize
		return max(n-1, 0)
	}

	kind, body, n := postgresMessage(data)
	first, rest := cutString(body)
	switch kind {
	case 'P':
		s.prepared[first], _ = cutString(rest)
	case 'B':
		name, parameters := cutString(rest)
		s.bound = withParameters(s.prepared[name], parameters)
	case 'E':
		s.execute(s.bound)
	case 'Q':
		s.execute(first)
		fallthrough
	case 'S':
		s.awaited = append(s.awaited, s.open)
		s.open = nil
	}
	return n
}

func (s *postgresSession) execute(sql string) {
	if s.open == nil {
		s.open = s.recorder.newTrip()
	}
	s.open.Statements = append(s.open.Statements, strings.TrimSpace(sql))
}

var placeholder = regexp.MustCompile(`\$\d+`)

// withParameters replaces the placeholders of a statement with literals. bind is the end of a Bind message. It takes a
// binary parameter of four or eight bytes for an integer.
func withParameters(sql string, bind []byte) string {
	take := func(n int) []byte {
		field := bind[:n]
		bind = bind[n:]
		return field
	}
	formats := take(2 * int(binary.BigEndian.Uint16(take(2))))
	literals := map[string]string{}
	for i := range int(binary.BigEndian.Uint16(take(2))) {
		size := int(int32(binary.BigEndian.Uint32(take(4))))
		value := take(max(size, 0))
		isBinary := len(formats) > 0 && formats[min(2*i+1, len(formats)-1)] == 1

		literal := "'" + string(value) + "'"
		switch {
		case size < 0:
			literal = "NULL"
		case string(value) == "TRUE" || string(value) == "FALSE":
			literal = strings.ToLower(string(value))
		case isBinary && size == 4:
			literal = fmt.Sprint(int32(binary.BigEndian.Uint32(value)))
		case isBinary && size == 8:
			literal = fmt.Sprint(int64(binary.BigEndian.Uint64(value)))
		}
		literals[fmt.Sprint("$", i+1)] = literal
	}
	return placeholder.ReplaceAllStringFunc(sql, func(name string) string { return literals[name] })
}

func (s *postgresSession) response(data []byte) int {
	if !s.started { // the server declines to encrypt
		return len(data)
	}

	kind, body, n := postgresMessage(data)
	trip := s.open // the server may answer before the Sync has arrived
	if len(s.awaited) > 0 {
		trip = s.awaited[0]
	}

	switch {
	case kind == 'Z' && len(s.awaited) > 0:
		s.awaited = s.awaited[1:]
	case kind == 'E' && trip != nil:
		for field := range strings.SplitSeq(string(body), "\x00") {
			if state, ok := strings.CutPrefix(field, "C"); ok {
				trip.Error = state
			}
		}
	}
	return n
}

// mySQLSession notes the text of a prepared statement when it is prepared, and not when it is executed.
type mySQLSession struct {
	recorder *Recorder
	last     *Trip // nil if the last command had no SQL
}

// mySQLPacket returns the first packet of data. n is 0 if it is incomplete.
func mySQLPacket(data []byte) (sequence byte, body []byte, n int) {
	if len(data) < 4 {
		return 0, nil, 0
	}
	if n = 4 + int(binary.LittleEndian.Uint32(data)&0xffffff); n > len(data) {
		return 0, nil, 0
	}
	return data[3], data[4:n], n
}

func (s *mySQLSession) request(data []byte) int {
	const comQuery, comPrepare, noAttributes = 0x03, 0x16, "\x00\x01"
	sequence, body, n := mySQLPacket(data)
	if sequence == 0 && len(body) > 0 {
		s.last = nil
		if body[0] == comQuery || body[0] == comPrepare {
			s.last = s.recorder.newTrip()
			s.last.Statements = []string{strings.TrimPrefix(string(body[1:]), noAttributes)}
		}
	}
	return n
}

func (s *mySQLSession) response(data []byte) int {
	const errorPacket = 0xff
	_, body, n := mySQLPacket(data)
	if len(body) >= 3 && body[0] == errorPacket && s.last != nil {
		s.last.Error = strconv.Itoa(int(binary.LittleEndian.Uint16(body[1:])))
	}
	return n
}
