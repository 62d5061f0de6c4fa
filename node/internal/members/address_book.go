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

// addressesFile keeps the address book: the deterministic CBOR of a list of bookRow.
const addressesFile = "addresses"

const (
	// addressesKept is how many addresses of one member are kept at a time.
	addressesKept = 4
	// addressStays is how long an address is kept at least. A member that names new addresses
	// all the time can thus make others dial addressesKept hosts a minute, and no more.
	addressStays = time.Minute
)

// AddressStatement is a member's own statement of where it is. Other members pass it on, but
// only the member itself can sign one. The one with the highest number counts.
type AddressStatement struct {
	Cluster dkek.ClusterID `cbor:"1,keyasint"`
	Node    dkek.NodeID    `cbor:"2,keyasint"`
	Addr    string         `cbor:"3,keyasint"`
	Number  uint64         `cbor:"4,keyasint"` // Unix milliseconds, or one more than the previous number
}

// SignedAddress is an AddressStatement with what it takes to check it.
type SignedAddress struct {
	Signed fsm.Signed `cbor:"1,keyasint"`
	Public []byte     `cbor:"2,keyasint"` // DER SubjectPublicKeyInfo of the member's key
}

// bookRow is what is known about where one member is.
type bookRow struct {
	Node   dkek.NodeID    `cbor:"1,keyasint"`
	Addrs  []string       `cbor:"2,keyasint"` // the likeliest first
	Said   *SignedAddress `cbor:"3,keyasint,omitempty"`
	Number uint64         `cbor:"4,keyasint"` // of Said

	added map[string]time.Time // in this boot
}

// addressBook has the addresses at which members may be. They are hints: each is tried until
// one leads to the member's key. Safe for concurrent use.
type addressBook struct {
	files datadir.Files

	mu       sync.Mutex
	rows     map[dkek.NodeID]*bookRow
	revision uint64 // increases with each new statement
	changed  bool   // since the last write
}

// openAddressBook reads the file. For a damaged file it returns an error and an empty book.
func openAddressBook(f datadir.Files) (*addressBook, error) {
	b := &addressBook{files: f, rows: map[dkek.NodeID]*bookRow{}, revision: 1}
	content, err := f.Read(addressesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return b, nil
	}
	var rows []*bookRow
	if err == nil {
		err = local.WireDecoder.Unmarshal(content, &rows)
	}
	if err != nil {
		return b, fmt.Errorf("node: the file %q: %w", addressesFile, err)
	}
	for _, row := range rows {
		if row != nil && len(rows) <= fsm.MaxVoters+fsm.MaxNonvoters+1 {
			row.Addrs = row.Addrs[:min(len(row.Addrs), addressesKept)]
			b.rows[row.Node] = row
		}
	}
	return b, nil
}

// Write writes the book to disk if it has changed.
func (b *addressBook) Write() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.changed {
		return nil
	}
	rows := make([]*bookRow, 0, len(b.rows))
	for _, row := range b.rows {
		rows = append(rows, row)
	}
	slices.SortFunc(rows, func(x, y *bookRow) int { return slices.Compare(x.Node[:], y.Node[:]) })
	content, err := local.WireEncoder.Marshal(rows)
	if err == nil {
		err = b.files.Write(addressesFile, content)
	}
	if err != nil {
		return fmt.Errorf("node: the file %q: %w", addressesFile, err)
	}
	b.changed = false
	return nil
}

// row returns a member's row, and makes one if there is none. The caller holds mu.
func (b *addressBook) row(id dkek.NodeID) *bookRow {
	row := b.rows[id]
	if row == nil {
		row = &bookRow{Node: id}
		b.rows[id] = row
	}
	return row
}

// Where returns the addresses at which to look for a member. listed is the one in the table of
// members, which may be older or newer than all others: it is tried last.
func (b *addressBook) Where(id dkek.NodeID, listed string) []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	row := b.row(id)
	if listed = local.NormaliseAddress(listed); listed != "" && !slices.Contains(row.Addrs, listed) && row.hasSpace() {
		row.Addrs = append(row.Addrs, listed)
		row.note(listed)
		b.changed = true
	}
	return slices.Clone(row.Addrs)
}

// found records that a member answers at an address.
func (b *addressBook) found(id dkek.NodeID, addr string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.changed = b.row(id).prefer(addr) || b.changed
}

// prefer puts an address first, and reports whether that changed anything.
func (r *bookRow) prefer(addr string) bool {
	if len(r.Addrs) > 0 && r.Addrs[0] == addr {
		return false
	}
	if at := slices.Index(r.Addrs, addr); at >= 0 {
		r.Addrs = slices.Delete(r.Addrs, at, at+1)
	} else if !r.hasSpace() {
		return false
	} else {
		r.note(addr)
	}
	r.Addrs = slices.Insert(r.Addrs, 0, addr)
	return true
}

// hasSpace reports whether another address can be taken. If the list is full it drops the last
// one that has been there for long enough.
func (r *bookRow) hasSpace() bool {
	if len(r.Addrs) < addressesKept {
		return true
	}
	for i := len(r.Addrs) - 1; i >= 0; i-- {
		if since, ok := r.added[r.Addrs[i]]; !ok || time.Since(since) >= addressStays {
			delete(r.added, r.Addrs[i])
			r.Addrs = slices.Delete(r.Addrs, i, i+1)
			return true
		}
	}
	return false
}

func (r *bookRow) note(addr string) {
	if r.added == nil {
		r.added = map[string]time.Time{}
	}
	r.added[addr] = time.Now()
}

// statement returns a member's newest statement and its number; false if there is none.
func (b *addressBook) statement(id dkek.NodeID) (bookRow, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if row := b.rows[id]; row != nil && row.Said != nil {
		return bookRow{Node: id, Said: row.Said, Number: row.Number}, true
	}
	return bookRow{}, false
}

// take keeps a statement whose signature was checked. It returns false if there is a newer one,
// or if this member has named too many new addresses lately.
func (b *addressBook) take(statement AddressStatement, said *SignedAddress) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	row := b.row(statement.Node)
	if statement.Number <= row.Number {
		return false
	}
	if row.prefer(statement.Addr); row.Addrs[0] != statement.Addr {
		return false
	}
	row.Said, row.Number = said, statement.Number
	b.revision++
	b.changed = true
	return true
}

// statements returns all known statements, and the revision that has them.
func (b *addressBook) statements() ([]SignedAddress, uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	var all []SignedAddress
	for _, row := range b.rows {
		if row.Said != nil {
			all = append(all, *row.Said)
		}
	}
	return all, b.revision
}

// forget drops the rows of nodes that are no members.
func (b *addressBook) forget(gone func(dkek.NodeID) bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for id := range b.rows {
		if gone(id) {
			delete(b.rows, id)
			b.changed = true
		}
	}
}
