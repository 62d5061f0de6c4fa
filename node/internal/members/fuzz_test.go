package members

import (
	"bytes"
	"crypto/sha256"
	"reflect"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
	"github.com/keycustodian/keycustodian/transport"
)

// FuzzPeerMarks: nothing of a damaged file is believed.
func FuzzPeerMarks(f *testing.F) {
	n := localtest.New(f)
	localtest.FuzzFile(f, n, PeerIndexesFile, []byte(peerIndexesMagic+strings.Repeat("\x01", peerIndexRecordSize)), func(t *testing.T, content []byte) error {
		sum := sha256.Sum256(content) // the fuzzer would not find the right checksum
		n.Files().Write(PeerIndexesFile, append(bytes.Clone(content), sum[:]...))
		p, err := OpenPeerIndexes(n.Files())
		if err != nil && len(p.byMember) != 0 {
			t.Fatal("a damaged file is believed in part")
		}
		again := &peerIndexes{byMember: map[string]uint64{}}
		if err == nil && (again.decode(p.encodeLocked()) != nil || !reflect.DeepEqual(again.byMember, p.byMember)) {
			t.Fatalf("%v became %v", p.byMember, again.byMember)
		}
		return err
	})
}

// FuzzMembersFile: a damaged list of members is not believed.
func FuzzMembersFile(f *testing.F) {
	n := localtest.New(f)
	seed, err := local.WireEncoder.Marshal(MemberList{7, []MemberIdentity{{Node: n.ID(), Addr: "127.0.0.1:7400"}}})
	if err != nil {
		f.Fatal(err)
	}
	localtest.FuzzFile(f, n, MemberListFile, seed, func(t *testing.T, _ []byte) error {
		d := NewDirectory(n)
		err := d.loadMemberList()
		if list := d.savedList.Load(); err == nil && list != nil {
			if err := d.SaveMemberList(*list); err != nil {
				t.Fatal(err)
			}
			d.savedFingerprint(n.ID())
		} else if d.StartupList.Load() != nil {
			t.Fatal("a damaged file is believed")
		}
		return err
	})
}

// FuzzSponsors: the node starts with any content in the file of sponsors.
func FuzzSponsors(f *testing.F) {
	n := localtest.New(f)
	localtest.FuzzFile(f, n, seedNodesFile, []byte(`[{"node":"00","fingerprint":"ab","addr":"127.0.0.1:7400"}]`), func(*testing.T, []byte) error {
		n.Files().Remove(MemberListFile)
		d := NewDirectory(n)
		err := d.Load()
		if s := d.SeedNodes.Load(); s != nil {
			for _, one := range *s {
				transport.ParseFingerprint(one.Fingerprint)
			}
		}
		return err
	})
}

func FuzzMemberAnswers(f *testing.F) {
	localtest.FuzzResponses(f, nil, digestResponse{Known: true}, MemberList{1, []MemberIdentity{{Addr: "a"}}},
		ProposeResponse{Index: 1, Err: &fsm.Error{Code: fsm.NotFound}},
		LogIndex{1}, peerIndexResponse{Index: 1}, savedKeyResponse{})
}
