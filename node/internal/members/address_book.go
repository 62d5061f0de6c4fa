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

// addressBookFile is the file in the data directory that stores the [addressBook]. It contains a
// list of [addressEntry] in deterministic CBOR.
const addressBookFile = "addresses"

// A malicious member could make the others dial many hosts by announcing one new address after
// another. Together, these limits bound the rate at which it can do so.
const (
	// maxAddrsPerMember is the largest number of addresses that the book holds for one member.
	maxAddrsPerMember = 4

	// minAddressTTL is how long a newly added address is protected from eviction.
	minAddressTTL = time.Minute
)

// maxAddressEntries limits the entries of addressBookFile, and the statements that are processed from
// one message. It exceeds the largest possible number of members, so a longer file is ignored.
const maxAddressEntries = fsm.MaxVoters + fsm.MaxNonvoters + 1

// An AddressStatement is a member's announcement of its own address. The member signs it, so other
// members can relay it but cannot forge it.
type AddressStatement struct {
	Cluster dkek.ClusterID `cbor:"1,keyasint"`
	Node    dkek.NodeID    `cbor:"2,keyasint"`
	Addr    string         `cbor:"3,keyasint"` // host:port

	// Sequence orders the statements of one member, and the highest supersedes the others. It is
	// the time of signing in Unix milliseconds, raised if necessary to exceed the previous value.
	Sequence uint64 `cbor:"4,keyasint"`
}

// A SignedAddress is a signed [AddressStatement], together with the public key that verifies it.
type SignedAddress struct {
	Signed    fsm.Signed `cbor:"1,keyasint"`
	PublicKey []byte     `cbor:"2,keyasint"` // the member's node key, as a DER SubjectPublicKeyInfo
}

// An addressEntry holds what the book knows about the addresses of one member.
type addressEntry struct {
	Node      dkek.NodeID    `cbor:"1,keyasint"`
	Addrs     []string       `cbor:"2,keyasint"`           // the most likely address first
	Statement *SignedAddress `cbor:"3,keyasint,omitempty"` // the member's latest statement, or nil
	Sequence  uint64         `cbor:"4,keyasint"`           // sequence number of Statement, or 0

	// addedAt records when this process added each address. It is not persisted, so addresses that
	// were loaded from the file can be evicted at once.
	addedAt map[string]time.Time
}

// An addressBook stores the addresses at which each member may be found. They come from the members'
// signed statements, from successful connections, and from the member table of the replicated
// state. An address is only a hint: the transport tries a member's addresses until one of them
// presents that member's key.
//
// An addressBook is safe for concurrent use. Changes reach the disk when SavePending is called.
type addressBook struct {
	files datadir.Files

	mu      sync.Mutex // protects the following fields, and the entries themselves
	entries map[dkek.NodeID]*addressEntry
	// revision starts at 1 and increases with each accepted statement. [addressExchange] uses it to
	// find out whether there is anything new to send.
	revision uint64
	dirty    bool // the book has changed since it was last saved
}

// openAddressBook loads the book from [addressBookFile]. A missing file yields an empty book. If the
// file cannot be read or decoded, openAddressBook returns a usable empty book as well as the error.
func openAddressBook(files datadir.Files) (*addressBook, error) {
	b := &addressBook{files: files, entries: map[dkek.NodeID]*addressEntry{}, revision: 1}
	content, err := files.Read(addressBookFile)
	if errors.Is(err, fs.ErrNotExist) {
		return b, nil
	}
	if err != nil {
		return b, fmt.Errorf("node: cannot read the file %q: %w", addressBookFile, err)
	}
	var entries []*addressEntry
	if err := local.WireDecoder.Unmarshal(content, &entries); err != nil {
		return b, fmt.Errorf("node: the file %q is damaged: %w", addressBookFile, err)
	}

	if len(entries) > maxAddressEntries {
		return b, nil // the file is implausible, so ignore it
	}
	for _, entry := range entries {
		if entry != nil {
			entry.Addrs = entry.Addrs[:min(len(entry.Addrs), maxAddrsPerMember)]
			b.entries[entry.Node] = entry
		}
	}
	return b, nil
}

// SavePending writes the book to disk if it has changed since it was last saved.
func (b *addressBook) SavePending() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.dirty {
		return nil
	}

	entries := make([]*addressEntry, 0, len(b.entries))
	for _, entry := range b.entries {
		entries = append(entries, entry)
	}
	slices.SortFunc(entries, func(x, y *addressEntry) int { return slices.Compare(x.Node[:], y.Node[:]) })
	content, err := local.WireEncoder.Marshal(entries)
	if err != nil {
		return fmt.Errorf("node: cannot encode the file %q: %w", addressBookFile, err)
	}
	if err := b.files.Write(addressBookFile, content); err != nil {
		return fmt.Errorf("node: cannot write the file %q: %w", addressBookFile, err)
	}
	b.dirty = false
	return nil
}

// ensureEntryLocked returns a member's entry, creating it if necessary. The caller must hold b.mu.
func (b *addressBook) ensureEntryLocked(id dkek.NodeID) *addressEntry {
	entry := b.entries[id]
	if entry == nil {
		entry = &addressEntry{Node: id}
		b.entries[id] = entry
	}
	return entry
}

// CandidateAddrs returns the addresses at which to dial a member, the most likely first.
//
// listedAddr is an address that the caller has for the member, usually from the member table, or "".
// If the book does not have that address yet, CandidateAddrs adds it to the book. It goes last, because
// nothing shows that it is newer than the others. Adding it may evict another address, and it is left
// out if none can be evicted (see [addressEntry.evictIfFull]).
func (b *addressBook) CandidateAddrs(id dkek.NodeID, listedAddr string) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	entry := b.ensureEntryLocked(id)
	// The member table rejects duplicate addresses, so a member that takes over another's address can be
	// listed with zeros in front of the port, as in "host:07400". Remove those zeros.
	listedAddr = local.NormaliseAddress(listedAddr)
	if listedAddr == "" || slices.Contains(entry.Addrs, listedAddr) {
		return slices.Clone(entry.Addrs)
	}
	if ok := entry.evictIfFull(); ok {
		entry.Addrs = append(entry.Addrs, listedAddr)
		entry.markAdded(listedAddr)
		b.dirty = true
	}
	return slices.Clone(entry.Addrs)
}

// recordAddr records that a member was reached at addr, so that this address is tried first in
// future. A new address is ignored if the member's entry is full and no address can be evicted.
func (b *addressBook) recordAddr(id dkek.NodeID, addr string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if changed := b.ensureEntryLocked(id).moveToFront(addr); changed {
		b.dirty = true
	}
}

// moveToFront makes addr the first address of e, and reports whether that changed e. A new address
// is inserted only if [addressEntry.evictIfFull] succeeds.
func (e *addressEntry) moveToFront(addr string) bool {
	if len(e.Addrs) > 0 && e.Addrs[0] == addr {
		return false
	}
	if i := slices.Index(e.Addrs, addr); i >= 0 {
		e.Addrs = slices.Delete(e.Addrs, i, i+1)
	} else {
		if ok := e.evictIfFull(); !ok {
			return false
		}
		e.markAdded(addr)
	}
	e.Addrs = slices.Insert(e.Addrs, 0, addr)
	return true
}

// evictIfFull ensures that e has a free slot for another address, and reports whether it succeeded. If e is
// full, it evicts the least likely address that was not added within the last [minAddressTTL].
func (e *addressEntry) evictIfFull() bool {
	if len(e.Addrs) < maxAddrsPerMember {
		return true
	}
	for i := len(e.Addrs) - 1; i >= 0; i-- {
		if addedAt, ok := e.addedAt[e.Addrs[i]]; !ok || time.Since(addedAt) >= minAddressTTL {
			delete(e.addedAt, e.Addrs[i])
			e.Addrs = slices.Delete(e.Addrs, i, i+1)
			return true
		}
	}
	return false
}

// markAdded starts the period in which addr is protected from eviction.
func (e *addressEntry) markAdded(addr string) {
	if e.addedAt == nil {
		e.addedAt = map[string]time.Time{}
	}
	e.addedAt[addr] = time.Now()
}

// latestStatement returns a member's latest statement, in an entry of which only Node, Statement and
// Sequence are set. It returns the zero entry and false if the book has no statement of that member.
func (b *addressBook) latestStatement(id dkek.NodeID) (addressEntry, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if entry := b.entries[id]; entry != nil && entry.Statement != nil {
		return addressEntry{Node: id, Statement: entry.Statement, Sequence: entry.Sequence}, true
	}
	return addressEntry{}, false
}

// acceptStatement stores a statement as its member's latest, and makes its address the first to be
// tried. statement is the decoded content of signed, whose signature the caller must have verified.
//
// It returns false if the statement is not newer than the stored one, or if its address cannot be added
// because the member's entry is full of recently added addresses.
func (b *addressBook) acceptStatement(statement AddressStatement, signed *SignedAddress) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	entry := b.ensureEntryLocked(statement.Node)
	if statement.Sequence <= entry.Sequence {
		return false
	}
	entry.moveToFront(statement.Addr)
	if entry.Addrs[0] != statement.Addr {
		return false // the entry is full
	}
	entry.Statement, entry.Sequence = signed, statement.Sequence
	b.revision++
	b.dirty = true
	return true
}

// allStatements returns the latest statement of each member that has one, in no particular order,
// and the current revision of the book.
func (b *addressBook) allStatements() ([]SignedAddress, uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	var statements []SignedAddress
	for _, entry := range b.entries {
		if entry.Statement != nil {
			statements = append(statements, *entry.Statement)
		}
	}
	return statements, b.revision
}

// deleteFunc deletes the entries of the nodes for which del returns true.
func (b *addressBook) deleteFunc(del func(dkek.NodeID) bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for id := range b.entries {
		if del(id) {
			delete(b.entries, id)
			b.dirty = true
		}
	}
}
