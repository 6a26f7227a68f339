package fsm

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/concordat-tx/concordat/fsm/fsmpb"
)

// formatVersion is the first byte of every command entry. It covers only the framing; the cluster version
// determines the commands. A node exits if it reads a different one.
const formatVersion = 1

const entryHeader = 1 + 4 // version, CRC-32C

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// The fields of fsmpb.Batch.
const (
	batchTerm     protowire.Number = 1
	batchCommands protowire.Number = 2
	batchUnixMS   protowire.Number = 3
)

// EncodeEntry returns a log entry with the marshaled commands, to be proposed in term. unixMS is the proposer's
// wall clock, for display only, or 0.
func EncodeEntry(term uint64, unixMS int64, commands [][]byte) []byte {
	size := entryHeader + 2*(1+binary.MaxVarintLen64)
	for _, c := range commands {
		size += 1 + protowire.SizeBytes(len(c))
	}
	out := make([]byte, entryHeader, size)
	out[0] = formatVersion
	out = protowire.AppendVarint(protowire.AppendTag(out, batchTerm, protowire.VarintType), term)
	for _, c := range commands {
		out = protowire.AppendBytes(protowire.AppendTag(out, batchCommands, protowire.BytesType), c)
	}
	out = protowire.AppendVarint(protowire.AppendTag(out, batchUnixMS, protowire.VarintType), uint64(unixMS))
	binary.BigEndian.PutUint32(out[1:], crc32.Checksum(out[entryHeader:], castagnoli))
	return out
}

// EncodeBatch encodes the commands and returns them as a log entry without a timestamp.
func EncodeBatch(term uint64, commands []*fsmpb.Command) (entry []byte, err error) {
	encoded := make([][]byte, len(commands))
	for i, c := range commands {
		if encoded[i], err = proto.Marshal(c); err != nil {
			return nil, err
		}
	}
	return EncodeEntry(term, 0, encoded), nil
}

// CheckEntry verifies an entry's checksum and version without decoding it. It returns ErrCorrupt for damage.
func CheckEntry(entry []byte) error {
	if len(entry) < entryHeader {
		return fmt.Errorf("log entry of %d bytes: %w", len(entry), ErrCorrupt)
	}
	want := binary.BigEndian.Uint32(entry[1:])
	if got := crc32.Checksum(entry[entryHeader:], castagnoli); got != want {
		return fmt.Errorf("log entry: CRC-32C is %08x, should be %08x: %w", got, want, ErrCorrupt)
	}
	if entry[0] != formatVersion {
		return fmt.Errorf("log entry has format version %d, this program supports %d: run the newer program", entry[0], formatVersion)
	}
	return nil
}

// Decisions returns the ids that an entry logged in term would decide. proposed is false if the entry has no
// commands that were proposed in that term.
func Decisions(entry []byte, term uint64) (ids []string, proposed bool, err error) {
	batch, err := decodeBatch(entry)
	if err != nil || batch.GetTerm() != term {
		return nil, false, err
	}
	for _, c := range batch.GetCommands() {
		if id := c.GetDecide().GetId() + c.GetRefuse().GetId(); id != "" {
			ids = append(ids, id)
		} else if OnlyApplications(c.GetBegin()) {
			ids = append(ids, c.GetBegin().GetId())
		}
	}
	return ids, true, nil
}

func decodeBatch(entry []byte) (*fsmpb.Batch, error) {
	if err := CheckEntry(entry); err != nil {
		return nil, err
	}
	b := new(fsmpb.Batch)
	if err := proto.Unmarshal(entry[entryHeader:], b); err != nil {
		return nil, fmt.Errorf("log entry: %w: %w", ErrCorrupt, err)
	}
	return b, nil
}
