package replog

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc64"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/internal/system/uncached"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

// fileSnapshotMeta is the content of meta.json. It mirrors an unexported type in package raft.
type fileSnapshotMeta struct {
	raft.SnapshotMeta
	CRC []byte // CRC-64 (ECMA) of state.bin

	noChecksum bool // the file is from release 0.7.0 or earlier
}

// metaChecksumKey begins the last field of meta.json, which Raft ignores.
const metaChecksumKey = `,"Checksum":`

// withMetaChecksum completes a JSON object that has no closing brace yet with the checksum of its bytes.
func withMetaChecksum(fields []byte) []byte {
	return fmt.Appendf(nil, `%s%s"%x"}`, fields, metaChecksumKey, sha256.Sum256(fields))
}

// parseSnapshotMeta decodes and validates the meta.json in the directory named id.
func parseSnapshotMeta(content []byte, id string) (*fileSnapshotMeta, error) {
	fields, _, hasChecksum := bytes.Cut(content, []byte(metaChecksumKey))
	meta := &fileSnapshotMeta{noChecksum: !hasChecksum}
	decoder := json.NewDecoder(bytes.NewReader(content))
	if !hasChecksum {
		decoder.DisallowUnknownFields() // a field with a damaged name would otherwise be zero
	} else if !bytes.Equal(content, withMetaChecksum(fields)) {
		return nil, errors.New("meta.json: checksum mismatch")
	}
	if err := decoder.Decode(meta); err != nil {
		return nil, fmt.Errorf("meta.json: %w", err)
	}
	matchesName := meta.ID == id && strings.HasPrefix(id, fmt.Sprintf("%d-%d-", meta.Term, meta.Index))
	if !matchesName || meta.Version != raft.SnapshotVersionMax || meta.ConfigurationIndex > meta.Index {
		return nil, fmt.Errorf("meta.json: invalid snapshot metadata (version %d, index %d)", meta.Version, meta.Index)
	}
	return meta, nil
}

// verifyFiles implements [fileSnapshotStore.verify] for the snapshot that m describes, whose directory is dir.
func (m *fileSnapshotMeta) verifyFiles(ctx context.Context, dir string, readState bool) error {
	var content bytes.Buffer
	if err := uncached.Copy(ctx, &content, filepath.Join(dir, "meta.json")); err != nil {
		return err
	}
	if onDisk, err := parseSnapshotMeta(content.Bytes(), m.ID); err != nil || !reflect.DeepEqual(onDisk, m) {
		return errors.New("meta.json has changed")
	}
	path := filepath.Join(dir, "state.bin")
	info, _, err := datadir.Inspect(path, os.O_RDONLY)
	if err == nil && info.Size() != m.Size {
		return errors.New("state.bin was truncated or replaced")
	}
	if err != nil || !readState {
		return err
	}
	crc := crc64.New(crc64.MakeTable(crc64.ECMA))
	if err = uncached.Copy(ctx, crc, path); err == nil && !bytes.Equal(crc.Sum(nil), m.CRC) {
		return errors.New("state.bin: CRC mismatch")
	}
	return err
}

// checkSnapshotMembers compares the members in metadata that has no checksum with the log, and with the state that was
// just restored. As the leader, this node would otherwise remove a member whose ID is damaged here.
func (l *Raft) checkSnapshotMembers(meta raft.SnapshotMeta) error {
	if files := l.stores.snapshots.files; files == nil || !files.newest.Load().noChecksum {
		return nil
	}
	servers := meta.Configuration.Servers
	entry, found, _ := readEntry(l.stores.log, meta.ConfigurationIndex) // a scrub repairs a damaged entry
	isConfig := entry.Type == raft.LogConfiguration
	if found && (!isConfig || !slices.Equal(raft.DecodeConfiguration(entry.Data).Servers, servers)) {
		return fmt.Errorf("meta.json: the members differ from those in entry %d", entry.Index)
	}
	state, listsNodes := l.config.Machine.(interface{ KnowsNode(id string) bool })
	for _, server := range servers {
		if listsNodes && !state.KnowsNode(string(server.ID)) {
			return fmt.Errorf("meta.json: the state has no member %q", server.ID)
		}
	}
	return nil
}
