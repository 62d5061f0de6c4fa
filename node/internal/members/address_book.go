package members

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// addressBookFile keeps the address book: the deterministic CBOR of a list of addressEntry.
const addressBookFile = "addresses"

const (
	// maxAddrsPerMember is how many addresses of one member are kept at a time.
	maxAddrsPerMember = 4
	// minAddressTTL is how long an address is kept at least. A member that names new addresses
	// all the time can thus make others dial maxAddrsPerMember hosts a minute, and no more.
	minAddressTTL = time.Minute
)

// AddressStatement is a member's own statement of where it is. Other members pass it on, but
// only the member itself can sign one. The one with the highest number counts.
type AddressStatement struct {
	Cluster  dkek.ClusterID `cbor:"1,keyasint"`
	Node     dkek.NodeID    `cbor:"2,keyasint"`
	Addr     string         `cbor:"3,keyasint"`
	Sequence uint64         `cbor:"4,keyasint"` // Unix milliseconds, or one more than the previous number
}

// SignedAddress is an AddressStatement with what it takes to check it.
type SignedAddress struct {
	Signed    fsm.Signed `cbor:"1,keyasint"`
	PublicKey []byte     `cbor:"2,keyasint"` // DER SubjectPublicKeyInfo of the member's key
}

// addressEntry is what is known about where one member is.
type addressEntry struct {
	Node      dkek.NodeID    `cbor:"1,keyasint"`
	Addrs     []string       `cbor:"2,keyasint"` // the likeliest first
	Statement *SignedAddress `cbor:"3,keyasint,omitempty"`
	Sequence  uint64         `cbor:"4,keyasint"` // of Said

	addedAt map[string]time.Time // in this boot
}

// addressBook has the addresses at which members may be. They are hints: each is tried until
// one leads to the member's key. Safe for concurrent use.
type addressBook struct {
	files datadir.Files

	mu       sync.Mutex
	entries  map[dkek.NodeID]*addressEntry
	revision uint64 // increases with each new statement
	dirty    bool   // since the last write
}

// openAddressBook reads the file. For a damaged file it returns an error and an empty book.
func openAddressBook(f datadir.Files) (*addressBook, error) {
	b := &addressBook{files: f, entries: map[dkek.NodeID]*addressEntry{}, revision: 1}
	content, err := f.Read(addressBookFile)
	if errors.Is(err, fs.ErrNotExist) {
		return b, nil
	}
	var rows []*addressEntry
	if err == nil {
		err = local.WireDecoder.Unmarshal(content, &rows)
	}
	if err != nil {
		return b, fmt.Errorf("node: the file %q: %w", addressBookFile, err)
	}
	for _, row := range rows {
		if row != nil && len(rows) <= fsm.MaxVoters+fsm.MaxNonvoters+1 {
			row.Addrs = row.Addrs[:min(len(row.Addrs), maxAddrsPerMember)]
			b.entries[row.Node] = row
		}
	}
	return b, nil
}

// SavePending writes the book to disk if it has changed.
func (b *addressBook) SavePending() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.dirty {
		return nil
	}
	rows := make([]*addressEntry, 0, len(b.entries))
	for _, row := range b.entries {
		rows = append(rows, row)
	}
	slices.SortFunc(rows, func(x, y *addressEntry) int { return slices.Compare(x.Node[:], y.Node[:]) })
	content, err := local.WireEncoder.Marshal(rows)
	if err == nil {
		err = b.files.Write(addressBookFile, content)
	}
	if err != nil {
		return fmt.Errorf("node: the file %q: %w", addressBookFile, err)
	}
	b.dirty = false
	return nil
}

// ensureEntryLocked returns a member's row, and makes one if there is none. The caller holds mu.
func (b *addressBook) ensureEntryLocked(id dkek.NodeID) *addressEntry {
	row := b.entries[id]
	if row == nil {
		row = &addressEntry{Node: id}
		b.entries[id] = row
	}
	return row
}

// CandidateAddrs returns the addresses at which to look for a member. listed is the one in the table of
// members, which may be older or newer than all others: it is tried last.
func (b *addressBook) CandidateAddrs(id dkek.NodeID, listed string) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	row := b.ensureEntryLocked(id)
	if listed = local.NormaliseAddress(listed); listed != "" && !slices.Contains(row.Addrs, listed) && row.makeRoom() {
		row.Addrs = append(row.Addrs, listed)
		row.markAdded(listed)
		b.dirty = true
	}
	return slices.Clone(row.Addrs)
}

// recordAddr records that a member answers at an address.
func (b *addressBook) recordAddr(id dkek.NodeID, addr string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.dirty = b.ensureEntryLocked(id).moveToFront(addr) || b.dirty
}

// moveToFront puts an address first, and reports whether that changed anything.
func (r *addressEntry) moveToFront(addr string) bool {
	if len(r.Addrs) > 0 && r.Addrs[0] == addr {
		return false
	}
	if at := slices.Index(r.Addrs, addr); at >= 0 {
		r.Addrs = slices.Delete(r.Addrs, at, at+1)
	} else if !r.makeRoom() {
		return false
	} else {
		r.markAdded(addr)
	}
	r.Addrs = slices.Insert(r.Addrs, 0, addr)
	return true
}

// makeRoom reports whether another address can be taken. If the list is full it drops the last
// one that has been there for long enough.
func (r *addressEntry) makeRoom() bool {
	if len(r.Addrs) < maxAddrsPerMember {
		return true
	}
	for i := len(r.Addrs) - 1; i >= 0; i-- {
		if since, ok := r.addedAt[r.Addrs[i]]; !ok || time.Since(since) >= minAddressTTL {
			delete(r.addedAt, r.Addrs[i])
			r.Addrs = slices.Delete(r.Addrs, i, i+1)
			return true
		}
	}
	return false
}

func (r *addressEntry) markAdded(addr string) {
	if r.addedAt == nil {
		r.addedAt = map[string]time.Time{}
	}
	r.addedAt[addr] = time.Now()
}

// latestStatement returns a member's newest statement and its number; false if there is none.
func (b *addressBook) latestStatement(id dkek.NodeID) (addressEntry, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if row := b.entries[id]; row != nil && row.Statement != nil {
		return addressEntry{Node: id, Statement: row.Statement, Sequence: row.Sequence}, true
	}
	return addressEntry{}, false
}

// acceptStatement keeps a statement whose signature was checked. It returns false if there is a newer one,
// or if this member has named too many new addresses lately.
func (b *addressBook) acceptStatement(statement AddressStatement, said *SignedAddress) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	row := b.ensureEntryLocked(statement.Node)
	if statement.Sequence <= row.Sequence {
		return false
	}
	if row.moveToFront(statement.Addr); row.Addrs[0] != statement.Addr {
		return false
	}
	row.Statement, row.Sequence = said, statement.Sequence
	b.revision++
	b.dirty = true
	return true
}

// allStatements returns all known statements, and the revision that has them.
func (b *addressBook) allStatements() ([]SignedAddress, uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	var all []SignedAddress
	for _, row := range b.entries {
		if row.Statement != nil {
			all = append(all, *row.Statement)
		}
	}
	return all, b.revision
}

// deleteFunc drops the rows of nodes that are no members.
func (b *addressBook) deleteFunc(gone func(dkek.NodeID) bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for id := range b.entries {
		if gone(id) {
			delete(b.entries, id)
			b.dirty = true
		}
	}
}
