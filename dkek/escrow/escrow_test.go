package escrow_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/internal/secret"
)

var ceremony = [16]byte{7, 7, 7}

// estate is an escrow as it leaves a cluster: all files, and the identities that open them.
type estate struct {
	kcv        dkek.KCV
	plan       dkek.Plan
	people     []dkek.Person
	identities map[string]*age.X25519Identity
	dealt      []*dkek.SubShares
	files      map[string]*escrow.File
}

func node(n byte) dkek.Holder {
	return dkek.Holder{Node: dkek.NodeID{0xA0, n}, Fingerprint: dkek.Fingerprint{n}}
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newEstate deals a DKEK to three nodes with a threshold of two. Two of these nodes deal it to n
// people.
func newEstate(t testing.TB, n, threshold int) *estate {
	t.Helper()
	source := dkek.Plan{Cluster: dkek.ClusterID{1}, Epoch: 3, Attempt: 2, Threshold: 2, Origin: dkek.Imported,
		Holders: []dkek.Holder{node(1), node(2), node(3)}, Dealers: []dkek.Holder{node(1)}}
	whole := secret.Random(dkek.Size)
	e := &estate{kcv: dkek.KCVOf(whole), identities: map[string]*age.X25519Identity{}, files: map[string]*escrow.File{}}
	source.KCV = e.kcv
	dealt, err := dkek.Deal(&source, node(1).Node, whole)
	check(t, err)
	public := dealt.Dealing()
	sharing, err := dkek.NewSharing(&source, []dkek.Dealing{public})
	check(t, err)
	quorum := []dkek.NodeID{node(1).Node, node(3).Node}

	for i := range n {
		identity, err := testage.GenerateIdentity()
		check(t, err)
		name := fmt.Sprintf("person-%d", i)
		e.identities[name] = identity
		e.people = append(e.people, dkek.Person{Name: name, Recipient: identity.Recipient().String()})
	}
	dkek.SortPeople(ceremony, e.people)
	e.plan = dkek.Plan{Cluster: source.Cluster, Epoch: 3, Attempt: 2, Threshold: threshold, Origin: source.Origin,
		Dealers: []dkek.Holder{node(1), node(3)}, Previous: sharing.Hash(), KCV: e.kcv}
	for _, p := range e.people {
		e.plan.Holders = append(e.plan.Holders, p.Holder(ceremony))
	}
	check(t, e.plan.ValidateEscrowSource(sharing, e.kcv))
	var dealings []dkek.Dealing
	for _, id := range quorum {
		var sub *dkek.SubShare
		check(t, dealt.WithSubShare(id, func(p []byte) {
			data := secret.Take(bytes.Clone(p))
			sub, err = dkek.NewSubShare(data, &source, &public, id)
		}))
		check(t, err)
		bundle, err := dkek.NewShare(sharing, id, []*dkek.SubShare{sub})
		check(t, err)
		partial, err := dkek.ComputePartial(sharing, quorum, bundle)
		check(t, err)
		d, err := dkek.Deal(&e.plan, id, partial)
		check(t, err)
		e.dealt = append(e.dealt, d)
		dealings = append(dealings, d.Dealing())
	}
	joined, err := dkek.NewSharing(&e.plan, dealings)
	check(t, err)
	for _, p := range e.people {
		f := &escrow.File{ClusterName: "vault", Ceremony: ceremony, Time: 1_700_000_000_000, People: e.people, PersonName: p.Name, Sharing: joined}
		for _, d := range e.dealt {
			ciphertext, err := escrow.Seal(p, ceremony, d)
			check(t, err)
			f.Ciphertexts = append(f.Ciphertexts, ciphertext)
		}
		e.files[p.Name] = f
	}
	return e
}

// open encodes and parses a person's file, and opens it.
func (e *estate) open(t testing.TB, name string) (*escrow.File, *dkek.Share) {
	t.Helper()
	content, err := e.files[name].Encode()
	check(t, err)
	f, err := escrow.Parse(content)
	check(t, err)
	share, err := f.Open(e.identities[name])
	check(t, err)
	return f, share
}

// Any t of the people have the DKEK, in any order, and fewer of them do not.
func TestAnyThresholdOfPeopleHaveTheDKEK(t *testing.T) {
	for _, size := range []struct{ n, t int }{{3, 2}, {2, 2}, {5, 3}, {15, 15}} {
		e := newEstate(t, size.n, size.t)
		var names []string
		for _, p := range e.people {
			names = append(names, p.Name)
		}
		for shift := range size.n {
			with := slices.Concat(names[shift:], names[:shift])[:size.t]
			var partials []*dkek.Secret
			for _, name := range with {
				f, share := e.open(t, name)
				partial, err := f.ComputePartial(share, with)
				check(t, err)
				partials = append(partials, partial)
			}
			whole, err := dkek.CombinePartials(&e.plan, partials, e.kcv)
			check(t, err)
			whole.Wipe()
			if fewer, err := dkek.CombineXORShares(partials[1:]); err == nil && dkek.KCVOf(fewer) == e.kcv {
				t.Errorf("%v without the first have the DKEK", with)
			}
		}
	}
}

func TestFileSaysWhatItIs(t *testing.T) {
	e := newEstate(t, 3, 2)
	f, _ := e.open(t, "person-1")
	if f.ClusterName != "vault" || f.PersonName != "person-1" || f.Ceremony != ceremony || f.Time != 1_700_000_000_000 ||
		f.Person().Recipient != e.identities["person-1"].Recipient().String() || !slices.Equal(f.Names(), []string{"person-0", "person-1", "person-2"}) ||
		f.Sharing.Plan.KCV != e.kcv || f.Sharing.Plan.Threshold != 2 {
		t.Errorf("%+v", f)
	}
	if other, _ := e.open(t, "person-2"); other.SharingHash() != f.SharingHash() {
		t.Error("two files of one escrow name two dealings")
	}
}

func TestPartialsThatAreRefused(t *testing.T) {
	e := newEstate(t, 3, 2)
	f, share := e.open(t, "person-1")
	for says, with := range map[string][]string{
		"1 listed, but exactly 2 are required":      {"person-1"},
		"3 listed, but exactly 2 are required":      {"person-0", "person-1", "person-2"},
		"who is not listed as a participant":        {"person-0", "person-2"},
		"listed twice":                              {"person-1", "person-1"},
		`"mallory" has no share`:                    {"person-1", "mallory"},
		"the share holders are person-0, person-1,": {"", "person-1"},
	} {
		if partial, err := f.ComputePartial(share, with); err == nil || !strings.Contains(err.Error(), says) || partial != nil {
			t.Errorf("%v: %v, want %q", with, err, says)
		}
	}
	_, other := e.open(t, "person-2")
	if _, err := f.ComputePartial(other, []string{"person-1", "person-0"}); err == nil {
		t.Error("another person's share is taken")
	}
	share.Wipe()
	if _, err := f.ComputePartial(share, []string{"person-1", "person-0"}); !errors.Is(err, dkek.Wiped) {
		t.Errorf("a wiped share: %v", err)
	}
}

// If a dealer sent something that it did not commit to, that is found when the person opens the
// file, and the error names the dealer.
func TestLyingDealersAreNamed(t *testing.T) {
	e := newEstate(t, 3, 2)
	again, err := dkek.Deal(&e.plan, node(3).Node, secret.Random(dkek.Size)) // what it did not commit to
	check(t, err)
	own := e.people[slices.IndexFunc(e.people, func(p dkek.Person) bool { return p.Name == "person-0" })]
	seal := func(p dkek.Person, d *dkek.SubShares) []byte {
		c, err := escrow.Seal(p, ceremony, d)
		check(t, err)
		return c
	}
	raw := func(plain []byte) []byte {
		var out bytes.Buffer
		w, err := age.Encrypt(&out, e.identities["person-0"].Recipient())
		check(t, err)
		w.Write(plain)
		check(t, w.Close())
		return out.Bytes()
	}
	for name, c := range map[string]struct {
		ciphertext []byte
		reason     dkek.Reason
	}{
		"another dealing":     {seal(own, again), dkek.Forged},
		"the other dealer's":  {e.files["person-0"].Ciphertexts[0], dkek.Forged},
		"for another person":  {e.files["person-1"].Ciphertexts[1], dkek.DecryptionFailed},
		"no age file":         {[]byte("hello"), dkek.DecryptionFailed},
		"nothing in it":       {raw(nil), dkek.DecryptionFailed},
		"too short":           {raw(make([]byte, 48)), dkek.BadLength},
		"too long":            {raw(make([]byte, 60)), dkek.DecryptionFailed},
		"zeros":               {raw(make([]byte, 49)), dkek.ZeroX},
		"a bit of it changed": {append(bytes.Clone(e.files["person-0"].Ciphertexts[1][:250]), 0), dkek.DecryptionFailed},
	} {
		t.Run(name, func(t *testing.T) {
			f := *e.files["person-0"]
			f.Ciphertexts = [][]byte{f.Ciphertexts[0], c.ciphertext}
			content, err := f.Encode()
			check(t, err)
			parsed, err := escrow.Parse(content)
			check(t, err)
			share, err := parsed.Open(e.identities["person-0"])
			var bad *dkek.ShareError
			if !errors.As(err, &bad) || bad.Reason != c.reason || bad.Dealer != node(3).Node || share != nil {
				t.Errorf("%v, want %s of dealer %v", err, c.reason, node(3).Node)
			}
		})
	}
}

func TestForeignIdentity(t *testing.T) {
	e := newEstate(t, 3, 2)
	f := e.files["person-0"]
	_, err := f.Open(e.identities["person-1"], e.identities["person-2"])
	if !errors.Is(err, escrow.ErrWrongIdentity) || !strings.Contains(err.Error(), f.Person().Recipient) ||
		!strings.Contains(err.Error(), e.identities["person-1"].Recipient().String()) {
		t.Errorf("%v", err)
	}
	if _, err := f.Open(); !errors.Is(err, escrow.ErrWrongIdentity) {
		t.Errorf("no identity: %v", err)
	}
	share, err := f.Open(e.identities["person-1"], e.identities["person-0"])
	check(t, err)
	share.Wipe()
}

// Every changed bit and every truncation is noticed without an identity.
func TestDamage(t *testing.T) {
	content, err := newEstate(t, 3, 2).files["person-0"].Encode()
	check(t, err)
	for i := range 8 * len(content) {
		changed := bytes.Clone(content)
		changed[i/8] ^= 1 << (i % 8)
		if _, err := escrow.Parse(changed); err == nil {
			t.Fatalf("bit %d", i)
		}
	}
	refused := func(data []byte, reason dkek.Reason, says string) {
		t.Helper()
		if _, err := escrow.Parse(data); !errors.Is(err, reason) || !strings.Contains(err.Error(), says) {
			t.Errorf("%v, want %s and %q", err, reason, says)
		}
	}
	for n := range content {
		if _, err := escrow.Parse(content[:n]); err == nil {
			t.Fatalf("cut to %d bytes", n)
		}
	}
	refused(content[:len(content)-1], dkek.Truncated, fmt.Sprintf("%d of %d bytes", len(content)-1, len(content)))
	refused(content[:20], dkek.Truncated, "20 bytes")
	refused(append(bytes.Clone(content), 0), dkek.Damaged, "")
	refused(bytes.Repeat([]byte("KCSHARE\n"), 40), dkek.BadFormat, "not an escrow file")
	refused(nil, dkek.BadFormat, "not an escrow file")
	refused(make([]byte, escrow.MaxFileSize+1), dkek.BadLength, "")
	damaged := bytes.Clone(content)
	damaged[len(damaged)/2] ^= 1
	refused(damaged, dkek.Damaged, "the file is corrupt")
	body := content[15 : len(content)-32]
	refused(refile(2, 0, body), dkek.BadFormat, "version 2, but this program reads version 1")
	refused(refile(1, 1, body), dkek.BadFormat, "size does not match")
	refused(refile(1, 0, append(bytes.Clone(body), 0)), dkek.BadFormat, "")
	if _, err := escrow.Parse(refile(1, 0, body)); err != nil {
		t.Errorf("a file is not laid out as documented: %v", err)
	}
}

// refile lays a file out by hand, as docs/format.md says.
func refile(version uint16, longer uint32, body []byte) []byte {
	out := []byte("KCESCROW\n")
	out = binary.BigEndian.AppendUint16(out, version)
	out = binary.BigEndian.AppendUint32(out, uint32(len(out)+4+len(body)+32)+longer)
	out = append(out, body...)
	sum := sha256.Sum256(out)
	return append(out, sum[:]...)
}

// The public parts of a file must belong to one escrow.
func TestFilesThatContradictThemselves(t *testing.T) {
	e := newEstate(t, 3, 2)
	for name, change := range map[string]func(f *escrow.File){
		"another ceremony":       func(f *escrow.File) { f.Ceremony[0]++ },
		"a stranger's":           func(f *escrow.File) { f.PersonName = "mallory" },
		"a person renamed":       func(f *escrow.File) { f.People[0].Name = "mallory" },
		"another recipient":      func(f *escrow.File) { f.People[0].Recipient = f.People[1].Recipient },
		"a person left out":      func(f *escrow.File) { f.People = f.People[1:] },
		"people out of order":    func(f *escrow.File) { slices.Reverse(f.People) },
		"a ciphertext left out":  func(f *escrow.File) { f.Ciphertexts = f.Ciphertexts[1:] },
		"an empty ciphertext":    func(f *escrow.File) { f.Ciphertexts = [][]byte{nil, f.Ciphertexts[1]} },
		"a ciphertext too large": func(f *escrow.File) { f.Ciphertexts = [][]byte{make([]byte, 2000), f.Ciphertexts[1]} },
		"a dealing left out":     func(f *escrow.File) { s := *f.Sharing; s.Dealings = s.Dealings[1:]; f.Sharing = &s },
	} {
		f := *e.files["person-0"]
		f.People = slices.Clone(f.People)
		change(&f)
		if _, err := f.Encode(); err == nil {
			t.Errorf("%s: it is written", name)
		}
	}
}

func TestRecipientsThatAreRefused(t *testing.T) {
	identity, err := testage.GenerateIdentity()
	check(t, err)
	good := identity.Recipient().String()
	wrong := []byte(good)
	if wrong[20]++; !strings.ContainsRune("qpzry9x8gf2tvdw0s3jn54khce6mua7l", rune(wrong[20])) {
		wrong[20] = 'q'
		if good[20] == 'q' {
			wrong[20] = 'p'
		}
	}
	for name, p := range map[string]dkek.Person{
		"mistyped":    {Name: "alice", Recipient: string(wrong)},
		"short":       {Name: "alice", Recipient: good[:61]},
		"upper case":  {Name: "alice", Recipient: strings.ToUpper(good)},
		"an identity": {Name: "alice", Recipient: identity.String()},
		"no name":     {Recipient: good},
		"a path":      {Name: "../alice", Recipient: good},
		"a long name": {Name: strings.Repeat("a", 64), Recipient: good},
		"a dot first": {Name: ".alice", Recipient: good},
	} {
		if escrow.CheckRecipient(p) == nil {
			t.Errorf("%s: it is taken", name)
		}
	}
	check(t, escrow.CheckRecipient(dkek.Person{Name: "alice.b_c-9", Recipient: good}))
}

// The program age opens what a dealer encrypted. It is 49 bytes long.
func TestAgeOpensACiphertext(t *testing.T) {
	testtier.Programs(t, "age")
	e := newEstate(t, 3, 2)
	f, _ := e.open(t, "person-0")
	folder := t.TempDir()
	key, sealed := filepath.Join(folder, "key"), filepath.Join(folder, "part.age")
	check(t, os.WriteFile(key, []byte(e.identities["person-0"].String()+"\n"), 0o600))
	check(t, os.WriteFile(sealed, f.Ciphertexts[1], 0o600))
	var said bytes.Buffer
	run := exec.Command("age", "-d", "-i", key, sealed)
	run.Stderr = &said
	plain, err := run.Output()
	if err != nil {
		t.Fatalf("age -d: %v: %s", err, &said)
	}
	data := secret.Take(plain)
	holder := f.Person().Holder(ceremony).Node
	if _, err := dkek.NewSubShare(data, &f.Sharing.Plan, &f.Sharing.Dealings[1], holder); err != nil {
		t.Errorf("%d bytes: %v", data.Len(), err)
	}
}

// A file that was written once can be read for ever.
func TestVector(t *testing.T) {
	identities := map[string]*age.X25519Identity{}
	for _, name := range []string{"alice", "bob"} {
		text, err := os.ReadFile("testdata/" + name + ".key")
		check(t, err)
		identities[name], err = age.ParseX25519Identity(strings.TrimSpace(string(text)))
		check(t, err)
	}
	var partials []*dkek.Secret
	for _, name := range []string{"alice", "bob"} {
		content, err := os.ReadFile("testdata/" + name + ".escrow")
		check(t, err)
		f, err := escrow.Parse(content)
		check(t, err)
		again, err := f.Encode()
		check(t, err)
		if !bytes.Equal(again, content) {
			t.Errorf("%s: it is written otherwise now", name)
		}
		share, err := f.Open(identities[name])
		check(t, err)
		partial, err := f.ComputePartial(share, []string{"alice", "bob"})
		check(t, err)
		partials = append(partials, partial)
	}
	whole, err := dkek.CombineXORShares(partials)
	check(t, err)
	if kcv := dkek.KCVOf(whole).String(); kcv != vectorKCV {
		t.Errorf("check value %s", kcv)
	}
}

const vectorKCV = "092B2FC1B05E0540"

func FuzzParse(f *testing.F) {
	content, err := newEstate(f, 3, 2).files["person-0"].Encode()
	check(f, err)
	f.Add(content[15 : len(content)-32])
	f.Add([]byte{0xa0})
	f.Fuzz(func(t *testing.T, body []byte) {
		file, err := escrow.Parse(refile(1, 0, body)) // with a correct checksum, which a forger can make too
		if err != nil {
			return
		}
		again, err := file.Encode()
		check(t, err)
		if !bytes.Equal(again, refile(1, 0, body)) {
			t.Fatalf("%x became %x", body, again)
		}
		identity, err := testage.GenerateIdentity()
		check(t, err)
		if _, err := file.Open(identity); !errors.Is(err, escrow.ErrWrongIdentity) {
			t.Fatalf("a stranger opens it: %v", err)
		}
	})
}
