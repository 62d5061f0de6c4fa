package members

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A member that names a new address all the time makes others dial only a few a minute, and
// does not push out its earlier addresses at once.
func TestAMemberNamesFewAddressesAMinute(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		book, err := openAddressBook(&datadir.Memory{})
		if err != nil {
			t.Fatal(err)
		}
		id, dialled := dkek.NodeID{1}, map[string]bool{}
		for i := range 600 {
			addr := fmt.Sprintf("10.1.%d.%d:7400", i/200, i%200)
			book.acceptStatement(AddressStatement{Node: id, Addr: addr, Sequence: uint64(i + 1)}, &SignedAddress{})
			for _, addr := range book.CandidateAddrs(id, "127.0.0.1:7400") {
				dialled[addr] = true
			}
			virtualtime.Sleep(time.Second)
		}
		if most := 10*maxAddrsPerMember + maxAddrsPerMember; len(dialled) > most || len(dialled) < 10 {
			t.Errorf("%d addresses in ten minutes, %d at most", len(dialled), most)
		}
	})
}

// The book outlives the process. A damaged one is read as empty, and does not prevent a start.
func TestTheAddressBookIsKept(t *testing.T) {
	t.Parallel()
	kept, id := &datadir.Memory{}, dkek.NodeID{1}
	book, err := openAddressBook(kept)
	if err != nil {
		t.Fatal(err)
	}
	book.recordAddr(id, "127.0.0.1:7400")
	book.acceptStatement(AddressStatement{Node: id, Addr: "127.0.0.2:7400", Sequence: 7}, &SignedAddress{PublicKey: []byte{1}})
	if err := book.SavePending(); err != nil {
		t.Fatal(err)
	}
	again, err := openAddressBook(kept)
	if err != nil {
		t.Fatal(err)
	}
	if addrs := again.CandidateAddrs(id, "127.0.0.3:07400"); !slices.Equal(addrs, []string{"127.0.0.2:7400", "127.0.0.1:7400", "127.0.0.3:7400"}) {
		t.Errorf("kept: %v", addrs)
	}
	if row, ok := again.latestStatement(id); !ok || row.Sequence != 7 {
		t.Errorf("the member's statement is kept as %+v", row)
	}
	if again.acceptStatement(AddressStatement{Node: id, Addr: "127.0.0.9:7400", Sequence: 7}, &SignedAddress{}) {
		t.Error("an older statement is taken")
	}
	if err := kept.Write(addressBookFile, []byte("\xff damaged")); err != nil {
		t.Fatal(err)
	}
	if empty, err := openAddressBook(kept); err == nil || empty == nil || len(empty.entries) != 0 {
		t.Errorf("a damaged book: %v, %v", empty, err)
	}
}

// An address that is still listed for another member is written differently, and leads to the
// same place.
func TestAListedAddressIsWrittenOtherwise(t *testing.T) {
	t.Parallel()
	listed := map[string]string{"127.0.0.1:7400": "a", "127.0.0.1:07400": "b", "[fd00::1]:7400": "a"}
	for _, c := range []struct{ id, addr, want string }{
		{"a", "127.0.0.1:7400", "127.0.0.1:7400"},
		{"b", "127.0.0.1:7400", "127.0.0.1:07400"},
		{"c", "127.0.0.1:7400", "127.0.0.1:007400"},
		{"c", "[fd00::1]:7400", "[fd00::1]:07400"},
		{"c", "127.0.0.9:7400", "127.0.0.9:7400"},
	} {
		got := uniqueAddress(listed, c.id, c.addr)
		if got != c.want || local.NormaliseAddress(got) != c.addr {
			t.Errorf("%s for %s is written %s, and read %s", c.addr, c.id, got, local.NormaliseAddress(got))
		}
	}
}
