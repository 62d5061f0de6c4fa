package main

import (
	"bufio"
	"bytes"
	"encoding/gob"
	"io"
	"strings"

	"github.com/keycustodian/keycustodian/node/raftfsm"
)

// This file reads the log entries and snapshots of releases up to 0.5.0, which used node.Replica directly. A new
// program does not need it.
//
// The log has three kinds of content, which raftfsm.Parts separates: the database's rows (Host), the state of the
// embedded nodes or custodians (Replica), and the wrapped keys that encrypt the rows (DataKeys). The legacy format
// tags the custodians' entries, and stores the data keys as ordinary rows.
const (
	legacyCustodyTag = 'c'         // the first byte of an entry of the custodians
	legacyDataKeyRow = "data key " // followed by the 16-byte ID; the row holds the wrapped data key
)

// splitLegacyEntry classifies a legacy log entry as a custodian entry, a data key or a database entry.
func splitLegacyEntry(entry []byte) raftfsm.Parts {
	if entry[0] == legacyCustodyTag {
		return raftfsm.Parts{Replica: entry[1:]}
	}
	_, row, value := parseRowEntry(entry)
	if id, ok := strings.CutPrefix(row, legacyDataKeyRow); ok {
		return raftfsm.Parts{DataKeys: map[[16]byte][]byte{[16]byte([]byte(id)): value}}
	}
	return raftfsm.Parts{Host: entry}
}

// splitLegacySnapshot reads the rows, which include the data keys, and then the custodians' section.
func splitLegacySnapshot(snapshot io.Reader) (parts raftfsm.Parts, err error) {
	buffered := bufio.NewReader(snapshot) // gob does not read ahead in an io.ByteReader
	rows := map[string][]byte{}
	if err := gob.NewDecoder(buffered).Decode(&rows); err != nil {
		return parts, err
	}
	parts.DataKeys = map[[16]byte][]byte{}
	for row, value := range rows {
		if id, ok := strings.CutPrefix(row, legacyDataKeyRow); ok && len(id) == 16 {
			parts.DataKeys[[16]byte([]byte(id))] = value
			delete(rows, row)
		}
	}
	var host bytes.Buffer
	if err := gob.NewEncoder(&host).Encode(rows); err != nil {
		return parts, err
	}
	parts.Host = host.Bytes()
	parts.Replica, err = io.ReadAll(buffered)
	return parts, err
}
