package share

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// The journal file is a sequence of records. Each is a 4-byte big-endian length followed by a
// [Release] in CBOR, sealed (encrypted and authenticated) under the seal secret, which protects the
// node's files. The associated data is journalMagic, the node ID and the record's position in the file
// (8 bytes, big-endian, from 0), so a record that was modified or moved does not decrypt.
//
// The format cannot reveal every loss. Records may be missing from the end of the file, and a modified
// last record can pass for an interrupted append. [ReleaseJournal.MissingRecords] detects such losses by
// comparing the journal with the releases that the replicated state still has.
const (
	journalFile        = "releases"
	damagedJournalFile = "releases-damaged" // a copy of a damaged journal; empty if it was lost
	journalMagic       = "KCRELEASE1\n"
	journalPurpose     = "releases" // selects the key that is derived from the seal secret
	maxRecordSize      = 4 << 10    // in bytes, sealed, without the length prefix
	lengthPrefixSize   = 4
)

// A Release records that this node sent out a share. It is synced to disk before the share leaves
// the node.
//
// It is converted to the public type node.ReleaseNote, so the two must have the same fields.
type Release struct {
	Ceremony  fsm.CeremonyID     `cbor:"1,keyasint"`
	Open      dkek.Hash          `cbor:"2,keyasint"` // hash of the approved ceremony request
	Recipient dkek.Holder        `cbor:"3,keyasint"`
	Purpose   fsm.ReleasePurpose `cbor:"4,keyasint"`
	Key       dkek.Hash          `cbor:"5,keyasint"` // hash of the recipient's HPKE key; zero for export and escrow
	Epoch     uint64             `cbor:"6,keyasint"` // of the share; in a create or reshare, of the new sharing
	Attempt   uint64             `cbor:"7,keyasint"`
	Index     uint64             `cbor:"8,keyasint"` // Raft log index of the fsm.Release command
	Time      int64              `cbor:"9,keyasint"` // Unix milliseconds, by this node's clock
	// Cites is the ID of the ceremony whose approvals this one inherited, or zero if it had its own. Only a
	// reshare inherits approvals, from a provision that the operators approved together with it.
	Cites fsm.CeremonyID `cbor:"10,keyasint"`
}

// A ReleaseJournal is this node's append-only record of the shares that it has sent out. Unlike
// the replicated state, it cannot be altered by a leader. It is safe for concurrent use.
type ReleaseJournal struct {
	node *local.Node
	box  *secret.Box

	mu          sync.Mutex // protects the file, box and the following fields
	records     []Release
	needsReload bool  // an append failed, so the end of the file may be incomplete or not synced
	damageErr   error // set by load if the journal is, or previously was, damaged or missing
}

// OpenReleaseJournal reads the node's journal, repairing the file if necessary. A damaged or
// missing file does not cause an error here; [ReleaseJournal.List] reports it.
func OpenReleaseJournal(n *local.Node) (*ReleaseJournal, error) {
	box, err := n.DeriveBox(journalPurpose)
	if err != nil {
		return nil, err
	}
	j := &ReleaseJournal{node: n, box: box}
	err = j.load()
	return j, err
}

// load reads the journal file and truncates it after the last valid record.
//
// An invalid final record that could be an interrupted append (see parseJournal) is discarded
// silently, since its share would not have been sent. Any other damage is recorded in j.damageErr,
// and the original file is copied to damagedJournalFile.
//
// The caller must hold j.mu, unless j is not yet in use.
func (j *ReleaseJournal) load() error {
	if _, err := j.node.Files().Read(damagedJournalFile); err == nil && j.damageErr == nil {
		j.damageErr = fmt.Errorf("node: releases: the journal was previously found damaged, modified or missing, "+
			"and any remains were saved as %q: examine that file, then move it out of the data directory",
			damagedJournalFile)
	}
	content, err := j.node.Files().Read(journalFile)
	if errors.Is(err, fs.ErrNotExist) {
		return j.recreateLostFile()
	}
	if err != nil {
		return fmt.Errorf("node: releases: %w", err)
	}
	records, validLen, intactOrTorn := parseJournal(j.box, j.node.ID(), content)
	switch {
	case validLen == len(content) && !j.needsReload:
		// The file is intact.
	case intactOrTorn:
		// An append was interrupted or has failed, so drop what it left. Rewrite the file even if every
		// record is valid: after a failed sync, a later successful sync does not guarantee that the
		// earlier data is on disk.
		if err := j.node.Files().Write(journalFile, content[:validLen]); err != nil {
			return fmt.Errorf("node: releases: %w", err)
		}
	default:
		j.damageErr = fmt.Errorf("node: releases: the journal is damaged or was modified, "+
			"and cannot be read from record %d on; the original has been saved as %q: "+
			"examine that file, then move it out of the data directory",
			len(records), damagedJournalFile)
		j.node.Logger().Error("releases: the journal of released shares is damaged", "reason", j.damageErr)
		// Without the copy, a truncated journal would look intact at the next start.
		if err := j.node.Files().Write(damagedJournalFile, content); err != nil {
			return fmt.Errorf("node: releases: %w", err)
		}
		if err := j.node.Files().Write(journalFile, content[:validLen]); err != nil {
			return fmt.Errorf("node: releases: %w", err)
		}
	}
	j.records = records
	j.needsReload = false
	return nil
}

// recreateLostFile replaces a missing journal file with an empty one. Every node creates its journal
// when it is set up, before it writes its identity file, so a missing journal has been lost.
//
// The loss must still be reported after a restart. recreateLostFile therefore also creates an empty
// damagedJournalFile, unless that file already exists.
func (j *ReleaseJournal) recreateLostFile() error {
	j.damageErr = fmt.Errorf("node: releases: the file %q is missing, "+
		"so only the replicated log shows which shares this node released: "+
		"restore the file if you have a copy, then move %q out of the data directory", journalFile, damagedJournalFile)
	j.node.Logger().Error("releases: the journal of released shares is missing", "reason", j.damageErr)
	if _, readErr := j.node.Files().Read(damagedJournalFile); readErr != nil {
		if err := j.node.Files().Write(damagedJournalFile, nil); err != nil {
			return fmt.Errorf("node: releases: %w", err)
		}
	}
	if err := j.node.Files().Write(journalFile, nil); err != nil {
		return fmt.Errorf("node: releases: %w", err)
	}
	j.records = nil
	j.needsReload = false
	return nil
}

// parseJournal decodes records up to the first invalid one, and returns them with the number of
// bytes that they occupy.
//
// intactOrTorn is true if no bytes remain, or if the remaining bytes could be a torn (interrupted) append.
// A torn append leaves either an incomplete length prefix, or a plausible prefix followed by an invalid
// record that extends to the end of content. Anything else is damage.
func parseJournal(
	box *secret.Box, id dkek.NodeID, content []byte,
) (records []Release, validLen int, intactOrTorn bool) {
	for rest := content; len(rest) > 0; rest = content[validLen:] {
		if len(rest) < lengthPrefixSize {
			return records, validLen, true
		}
		size := binary.BigEndian.Uint32(rest)
		if size > maxRecordSize {
			return records, validLen, false
		}
		end := lengthPrefixSize + int(size)
		// The content may end before the record does. Decrypt what there is, and test for both faults below.
		release, err := openRecord(box, id, len(records), rest[lengthPrefixSize:min(end, len(rest))])
		if err != nil || len(rest) < end {
			// This can be a torn append only if nothing follows the record. Even then, it is damage if a
			// complete record is there after all, and only its length prefix is wrong.
			isLast := len(rest) <= end
			return records, validLen, isLast && !startsWithRecord(box, id, len(records), rest[lengthPrefixSize:])
		}
		records = append(records, release)
		validLen += end
	}
	return records, validLen, true
}

// startsWithRecord reports whether some prefix of data is a valid sealed record. If so, the append
// of that record was complete, and its length prefix has been corrupted since.
func startsWithRecord(box *secret.Box, id dkek.NodeID, position int, data []byte) bool {
	for size := secret.BoxOverhead; size <= len(data); size++ {
		if _, err := openRecord(box, id, position, data[:size]); err == nil {
			return true
		}
	}
	return false
}

// openRecord decrypts and decodes the record at the given position. sealed has no length prefix.
func openRecord(box *secret.Box, id dkek.NodeID, position int, sealed []byte) (Release, error) {
	plaintext, err := box.Open(sealed, associatedData(id, position))
	if err != nil {
		return Release{}, err
	}
	var release Release
	err = local.WireDecoder.Unmarshal(plaintext, &release)
	return release, err
}

// associatedData returns the data that binds a sealed record to its node and position.
func associatedData(id dkek.NodeID, position int) []byte {
	data := append([]byte(journalMagic), id[:]...)
	return binary.BigEndian.AppendUint64(data, uint64(position))
}

// encodeRecord returns the sealed, length-prefixed record for a release at the given position.
func encodeRecord(box *secret.Box, id dkek.NodeID, position int, release Release) ([]byte, error) {
	plaintext, err := local.WireEncoder.Marshal(release)
	if err != nil {
		return nil, err
	}
	sealed := box.Seal(plaintext, associatedData(id, position))
	prefix := binary.BigEndian.AppendUint32(nil, uint32(len(sealed)))
	return append(prefix, sealed...), nil
}

// Record appends a release to the journal and syncs it to disk. The caller must not send the share
// unless Record returns nil. Record is idempotent: it skips a release that differs from an existing
// record only in its Time.
func (j *ReleaseJournal) Record(release Release) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.needsReload {
		if err := j.load(); err != nil {
			return err
		}
	}
	isDuplicate := func(r Release) bool {
		r.Time = release.Time
		return r == release
	}
	if slices.ContainsFunc(j.records, isDuplicate) {
		return nil
	}
	record, err := encodeRecord(j.box, j.node.ID(), len(j.records), release)
	if err != nil {
		return err
	}
	j.needsReload = true // remains set if the append fails
	if err := j.node.Files().Append(journalFile, record); err != nil {
		return fmt.Errorf("node: releases: %w", err)
	}
	j.needsReload = false
	j.records = append(j.records, release)
	return nil
}

// CitedByOther reports whether a ceremony other than the given one has already used the approvals of
// provision to obtain a share from this node (see [Release.Cites]). Package approval calls it to ensure
// that the approvals of a provision authorise only one reshare.
func (j *ReleaseJournal) CitedByOther(provision, ceremony fsm.CeremonyID) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.ContainsFunc(j.records, func(r Release) bool {
		return r.Cites == provision && r.Ceremony != ceremony
	})
}

// MissingRecords returns an error for each release by this node that is in view but not in the
// journal. A release is committed to the log first and recorded in the journal afterwards, so a recent
// one may simply be in progress. Releases after log index maxIndex are therefore ignored.
func (j *ReleaseJournal) MissingRecords(view *fsm.View, maxIndex uint64) []error {
	j.mu.Lock()
	defer j.mu.Unlock()
	recorded := make(map[uint64]bool, len(j.records))
	for _, release := range j.records {
		recorded[release.Index] = true
	}
	var missing []error
	// Ceremonies that approve a single use of a key release no shares, so they need not be examined.
	for c := range view.CeremoniesExceptKeyUses() {
		for _, release := range c.Releases {
			if release.Holder != j.node.ID() || release.Index > maxIndex || recorded[release.Index] {
				continue
			}
			err := fmt.Errorf("node: releases: the release to %v (ceremony %v, log index %d) "+
				"is in the replicated log but not in this node's journal: "+
				"either it was interrupted before the share was sent, "+
				"or the journal was lost or restored from an older copy; "+
				"review that ceremony",
				release.Recipient, c.ID, release.Index)
			missing = append(missing, err)
		}
	}
	return missing
}

// CreateReleaseJournal creates an empty journal for a new node, and leaves an existing one
// unchanged. From then on, a missing journal is reported as lost.
func CreateReleaseJournal(files datadir.Files) error {
	if err := files.Append(journalFile, nil); err != nil {
		return fmt.Errorf("node: releases: %w", err)
	}
	return nil
}

// ResealReleases re-encrypts the journal file under the new seal secret. Any bytes after the last
// valid record are preserved, for load to discard or report. If the journal is open, use
// [ReleaseJournal.Reseal] instead.
func ResealReleases(r *local.Resealer) error {
	return r.ResealFile(journalFile, journalPurpose, func(content []byte, oldBox, newBox *secret.Box) ([]byte, error) {
		records, validLen, _ := parseJournal(oldBox, r.NodeID, content)
		if len(records) == 0 {
			// The file is empty, already resealed or damaged. A nil result tells ResealFile to leave it unchanged.
			return nil, nil
		}
		var resealed []byte
		for i, release := range records {
			record, err := encodeRecord(newBox, r.NodeID, i, release)
			if err != nil {
				return nil, err
			}
			resealed = append(resealed, record...)
		}
		return append(resealed, content[validLen:]...), nil
	})
}

// Reseal re-encrypts the journal under the new seal secret and switches j to that secret.
func (j *ReleaseJournal) Reseal(resealing *local.Resealer) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	return resealing.ResealAndSwapBox(journalPurpose, &j.box, ResealReleases)
}

// List returns the recorded releases, oldest first. A non-nil error means that the journal was
// found damaged or missing; the releases are then valid but may be incomplete.
func (j *ReleaseJournal) List() ([]Release, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Clone(j.records), j.damageErr
}
