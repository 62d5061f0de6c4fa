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

// The file "releases": records, each a length (4, big endian) and as many bytes sealed in a box
// of purpose "releases". The context is "KCRELEASE1\n", the node ID and the record's number from
// 0 (8, big endian), so that no record can be removed, moved or changed unnoticed.
const (
	releaseFile    = "releases"
	releaseAside   = "releases-damaged"
	releaseMagic   = "KCRELEASE1\n"
	releasePurpose = "releases"
	maxRelease     = 4 << 10 // bytes of one sealed record
)

// Release is one share that left this node: written and synced before the
// share is sealed.
type Release struct {
	Ceremony  fsm.CeremonyID     `cbor:"1,keyasint"`
	Open      dkek.Hash          `cbor:"2,keyasint"` // fsm.OpenHash of what was approved
	Recipient dkek.Holder        `cbor:"3,keyasint"`
	Purpose   fsm.ReleasePurpose `cbor:"4,keyasint"`
	Key       dkek.Hash          `cbor:"5,keyasint"` // of the HPKE key it was sealed to
	Epoch     uint64             `cbor:"6,keyasint"`
	Attempt   uint64             `cbor:"7,keyasint"`
	Index     uint64             `cbor:"8,keyasint"` // of the Release, in the log
	Time      int64              `cbor:"9,keyasint"` // by this node's clock, Unix milliseconds
	// Cites, if not zero, is the provision on whose approvals the share was released.
	Cites fsm.CeremonyID `cbor:"10,keyasint"`
}

// Releases keeps this node's own record of the shares that it released.
type Releases struct {
	node *local.Node
	box  *secret.Box

	mu     sync.Mutex
	notes  []Release
	torn   bool  // an append failed: the file may end within a record, or not be on the disk
	damage error // what was found damaged at the start
}

// OpenReleases reads the record of releases.
func OpenReleases(n *local.Node) (*Releases, error) {
	box, err := n.Box(releasePurpose)
	if err != nil {
		return nil, err
	}
	r := &Releases{node: n, box: box}
	return r, r.load()
}

// load reads the file. An incomplete record at the end comes from a crash before anything was
// released, and is cut off. If there is damage before the end, the file is kept aside and
// reported, and a new one begins with the records before the damage.
func (r *Releases) load() error {
	if _, err := r.node.Files().Read(releaseAside); err == nil && r.damage == nil {
		r.damage = fmt.Errorf("node: releases: an earlier record was damaged, changed or missing; "+
			"what was left of it is kept as %q: examine it, then move it away", releaseAside)
	}
	content, err := r.node.Files().Read(releaseFile)
	if errors.Is(err, fs.ErrNotExist) {
		return r.beginAnew()
	}
	if err != nil {
		return fmt.Errorf("node: releases: %w", err)
	}
	notes, whole, last := parseReleases(r.box, r.node.ID(), content)
	switch {
	case whole == len(content) && !r.torn:
	case last: // after a failed sync, a later one says nothing about what was written before
		if err := r.node.Files().Write(releaseFile, content[:whole]); err != nil {
			return fmt.Errorf("node: releases: %w", err)
		}
	default:
		r.damage = fmt.Errorf("node: releases: record %d and what follows cannot be read: the file was damaged or changed; it is kept as %q",
			len(notes), releaseAside)
		r.node.Logger().Error("releases: the record of what this node released is damaged", "reason", r.damage)
		if err := errors.Join(r.node.Files().Write(releaseAside, content), r.node.Files().Write(releaseFile, content[:whole])); err != nil {
			return fmt.Errorf("node: releases: %w", err)
		}
	}
	r.notes, r.torn = notes, false
	return nil
}

// beginAnew makes the file if it is missing, which means that it was lost: every node has one
// from the moment it has an identity. An empty releaseAside records the loss.
func (r *Releases) beginAnew() error {
	r.damage = fmt.Errorf("node: releases: the file %q is missing, and what this node released is known from the log alone: "+
		"put the file back if you have it, then move %q away", releaseFile, releaseAside)
	r.node.Logger().Error("releases: the record of what this node released is missing", "reason", r.damage)
	var err error
	if _, missing := r.node.Files().Read(releaseAside); missing != nil {
		err = r.node.Files().Write(releaseAside, nil)
	}
	if err = errors.Join(err, r.node.Files().Write(releaseFile, nil)); err != nil {
		return fmt.Errorf("node: releases: %w", err)
	}
	r.notes, r.torn = nil, false
	return nil
}

// parseReleases reads the complete records. whole is their length in bytes. last is true if
// nothing follows them, or only an incomplete last record.
func parseReleases(box *secret.Box, id dkek.NodeID, content []byte) (notes []Release, whole int, last bool) {
	for rest := content; len(rest) > 0; rest = content[whole:] {
		if len(rest) < 4 {
			return notes, whole, true
		}
		size := binary.BigEndian.Uint32(rest)
		if size > maxRelease {
			return notes, whole, false
		}
		end := 4 + int(size)
		if len(rest) < end {
			return notes, whole, true
		}
		plain, err := box.Open(rest[4:end], releaseContext(id, len(notes)))
		var note Release
		if err != nil || local.WireDecoder.Unmarshal(plain, &note) != nil {
			return notes, whole, len(rest) == end
		}
		notes, whole = append(notes, note), whole+end
	}
	return notes, whole, true
}

func releaseContext(id dkek.NodeID, number int) []byte {
	c := append([]byte(releaseMagic), id[:]...)
	return binary.BigEndian.AppendUint64(c, uint64(number))
}

// encodeRelease seals a record as it lies in the file.
func encodeRelease(box *secret.Box, id dkek.NodeID, number int, note Release) ([]byte, error) {
	plain, err := local.WireEncoder.Marshal(note)
	if err != nil {
		return nil, err
	}
	sealed := box.Seal(plain, releaseContext(id, number))
	return append(binary.BigEndian.AppendUint32(nil, uint32(len(sealed))), sealed...), nil
}

// Record writes a release down; it is on disk when this returns nil. One that is
// there already is not written again.
func (r *Releases) Record(note Release) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.torn {
		if err := r.load(); err != nil {
			return err
		}
	}
	same := func(n Release) bool {
		n.Time = note.Time
		return n == note
	}
	if slices.ContainsFunc(r.notes, same) {
		return nil
	}
	content, err := encodeRelease(r.box, r.node.ID(), len(r.notes), note)
	if err != nil {
		return err
	}
	r.torn = true
	if err := r.node.Files().Append(releaseFile, content); err != nil {
		return fmt.Errorf("node: releases: %w", err)
	}
	r.torn = false
	r.notes = append(r.notes, note)
	return nil
}

// Cited reports whether a share went to another ceremony than by on the approvals of the same
// provision.
func (r *Releases) Cited(provision, by fsm.CeremonyID) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(r.notes, func(n Release) bool { return n.Cites == provision && n.Ceremony != by })
}

// Unrecorded returns an error for each release of this node, up to a log index, that the state
// shows and this node's own record lacks.
func (r *Releases) Unrecorded(view *fsm.View, upTo uint64) []error {
	r.mu.Lock()
	defer r.mu.Unlock()
	recorded := make(map[uint64]bool, len(r.notes))
	for _, note := range r.notes {
		recorded[note.Index] = true
	}
	var missing []error
	for c := range view.CeremoniesButUses() {
		for _, release := range c.Releases {
			if release.Holder == r.node.ID() && release.Index <= upTo && !recorded[release.Index] {
				missing = append(missing,
					fmt.Errorf("node: releases: the log has a release of this node to %v (ceremony %v, log index %d) that its own record lacks: "+
						"it was interrupted before the share left, or the record was lost or put back", release.Recipient, c.ID, release.Index))
			}
		}
	}
	return missing
}

// BeginReleases makes the empty record of a new node. From then on, a missing record means that
// it was lost.
func BeginReleases(f datadir.Files) error {
	if err := f.Append(releaseFile, nil); err != nil {
		return fmt.Errorf("node: releases: %w", err)
	}
	return nil
}

// ResealReleases seals the record of releases again, under the next secret. What follows the last
// complete record stays as it is: load cuts it off or reports it.
func ResealReleases(r *local.Resealing) error {
	return r.File(releaseFile, releasePurpose, func(content []byte, former, next *secret.Box) ([]byte, error) {
		notes, whole, _ := parseReleases(former, r.ID, content)
		if len(notes) == 0 {
			return nil, nil
		}
		var fresh []byte
		for i, note := range notes {
			record, err := encodeRelease(next, r.ID, i, note)
			if err != nil {
				return nil, err
			}
			fresh = append(fresh, record...)
		}
		return append(fresh, content[whole:]...), nil
	})
}

// Reseal seals the record of releases under the next secret.
func (r *Releases) Reseal(with *local.Resealing) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return with.Change(releasePurpose, &r.box, ResealReleases)
}

// List returns the notes, the oldest first, and what is wrong with the record.
func (r *Releases) List() ([]Release, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.notes), r.damage
}
