package e2e

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
)

// makeEscrow makes the first two nodes write people's files for an escrow with the threshold 2.
// The files are name.escrow, for the age keys in name.key.
func makeEscrow(p *proctest.Cluster, names []string) (opened string, identities map[string]*age.X25519Identity) {
	p.T.Helper()
	open := []string{"dkek", "escrow", "--threshold", "2", "--reason", "for the vault"}
	identities = map[string]*age.X25519Identity{}
	written := make([]string, 2)
	for i, name := range names {
		identity, err := testage.GenerateIdentity()
		if err == nil {
			err = os.WriteFile(p.Path(name+".key"), []byte("# "+name+"\n"+identity.String()+"\n"), 0o600)
		}
		if err != nil {
			p.T.Fatal(err)
		}
		identities[name] = identity
		open = append(open, "--person", name+"="+identity.Recipient().String()+"@"+p.Nodes[i%2].Name)
	}
	opened = p.Nodectl(nil, open...)
	for i := range written {
		written[i] = p.Nodectl(p.Nodes[i], "dkek", "escrow", p.Dir)
	}
	for i, name := range names {
		if !strings.Contains(written[i%2], p.Path(name+"-")) {
			p.T.Errorf("%s wrote %q", p.Nodes[i%2].Name, written[i%2])
		}
	}
	proctest.ShortenEscrowNames(p.T, p.Dir)
	return opened, identities
}

// typeFromPaper follows the manual to print a person's escrow file and to type it in, at first with a mistake. It
// returns a directory that contains only the typed text.
func typeFromPaper(t *testing.T, p *proctest.Cluster, name string) string {
	t.Helper()
	page, desk, dir := readPage(t, "tasks/escrow.md"), newSite(t).at(name), t.TempDir()
	desk.run("cp " + p.Path(name+".escrow") + " " + p.Path(name+".key") + " .")
	desk.run(renamed(page.find("--paper"), "alice", name))
	check := renamed(page.find("typed.txt"), "alice", name)
	desk.run("rm *.escrow; sed 's/^007  ./007/' " + name + ".txt > typed.txt")
	if output, err := desk.start(check).result(); err == nil || !strings.Contains(output, "007") {
		t.Errorf("a mistake in line 007: %v, %s", err, output)
	}
	desk.run("grep ^0 " + name + ".txt | tr A-Z01 a-zol | tr -d ' ' > typed.txt\n" + check + "mv typed.txt " + dir)
	return dir
}

// A cluster deals its DKEK to three people with the threshold 2, and is then destroyed. Two of
// them bring the DKEK into a new cluster, which proves a key that was exported before. No node
// of the new cluster has seen a share of theirs before. One of the two has only a copy on paper.
func TestEscrowBringsAClusterBack(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	status, _, err := p.Client(p.Nodes[0]).Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	kcv := status.DKEK.KCV
	p.Nodectl(nil, "key", "create", "signing", "--type", "ecdsa-p256")
	public := p.Nodectl(nil, "key", "public", "signing")
	p.Nodectl(nil, "key", "export", "signing", "--out", p.Path("signing.key"), "--reason", "to where the DKEK goes")

	names := []string{"alice", "bob", "carol"}
	opened, identities := makeEscrow(p, names)
	shown := p.Nodectl(nil, "ceremony", "show", strings.TrimSpace(opened))
	for _, name := range names {
		var said struct {
			Person, KCV, Sharing string
			People               []string
			Threshold            int
			Good                 bool
		}
		out := p.Nodectl(nil, "dkek", "check", p.Path(name+".escrow"), "--identity", p.Path(name+".key"), "-o", "json")
		if err := json.Unmarshal([]byte(out), &said); err != nil || !said.Good || said.Person != name ||
			said.KCV != kcv || said.Threshold != 2 || !slices.Equal(said.People, names) {
			t.Errorf("%s: %s%v", name, out, err)
		}
		if !strings.Contains(shown, said.Sharing) {
			t.Errorf("the cluster shows another sharing than the file of %s, %s:\n%s", name, said.Sharing, shown)
		}
		if info, err := os.Stat(p.Path(name + ".escrow")); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%v: %v", info.Mode(), err)
		}
	}
	if code, _, said := p.Try(nil, "dkek", "check", p.Path("alice.escrow"), "--identity", p.Path("bob.key")); code != 1 ||
		!strings.Contains(said, "another escrow key") {
		t.Errorf("bob's key for alice's file: exit %d, %q", code, said)
	}
	var partials []*dkek.Secret
	for _, name := range []string{"bob", "carol"} {
		content, err := os.ReadFile(p.Path(name + ".escrow"))
		if err != nil {
			t.Fatal(err)
		}
		f, err := escrow.Parse(content)
		if err != nil {
			t.Fatal(err)
		}
		for _, ciphertext := range f.Ciphertexts { // these ciphertexts must not be found elsewhere either
			p.Secrets = append(p.Secrets, proctest.Secret{Name: "part of " + name + "'s share", Home: p.Path(name + ".escrow"), Value: ciphertext})
		}
		share, err := f.Open(identities[name])
		if err != nil {
			t.Fatal(err)
		}
		partial, err := f.ComputePartial(share, []string{"carol", "bob"})
		if err != nil {
			t.Fatal(err)
		}
		addSecret(p, "partial of "+name, partial)
		partials = append(partials, partial)
	}
	whole, err := dkek.CombineXORShares(partials)
	if err != nil || dkek.KCVOf(whole).String() != kcv {
		t.Fatalf("two people's files are not the DKEK: %v", err)
	}
	addSecret(p, "DKEK", whole)
	for _, n := range p.Nodes {
		n.Stop()
	}
	p.CheckSecrets()

	again := proctest.StartNodes(t, 3)
	again.Init(again.Nodes[0])
	for _, n := range again.Nodes[1:] {
		again.Join(n)
	}
	again.AwaitVoters()
	a, b := again.Nodes[0], again.Nodes[2]
	again.Route(nil, "import", "--at", a.Name, "--at", b.Name, "--kcv", kcv, "--reason", "the old cluster is gone")
	files := map[string]string{"carol": p.Path("carol.escrow"), "bob": typeFromPaper(t, p, "bob")}
	give := func(n *proctest.Node, name string) []string {
		return []string{"dkek", "enter", files[name],
			"--identity", p.Path(name + ".key"), "--with", "carol,bob"}
	}
	if code, _, said := again.Try(a, append(give(a, "carol")[:5], "--with", "alice,bob")...); code != 1 ||
		!strings.Contains(said, "who is not listed as a participant") {
		t.Errorf("carol without carol: exit %d, %q", code, said)
	}
	first := make(chan string, 1)
	go func() {
		_, out, said := again.Try(a, give(a, "carol")...)
		first <- out + said
	}()
	out := again.Nodectl(b, give(b, "bob")...)
	if want := "KCV  " + kcv + "\n"; out != want {
		t.Errorf("it says %q, want %q, and at the other node %q", out, want, <-first)
	}
	<-first
	again.AwaitReady()
	again.Nodectl(nil, "key", "import", "signing", p.Path("signing.key"))
	if now := again.Nodectl(nil, "key", "public", "signing"); now != public {
		t.Errorf("another key came back:\n%s\n%s", now, public)
	}
	if err := os.WriteFile(again.Path("message"), []byte("as before"), 0o600); err != nil {
		t.Fatal(err)
	}
	again.Nodectl(nil, "key", "sign", "signing", "--in", again.Path("message"), "--out", again.Path("signature"))
	again.Nodectl(nil, "key", "verify", "signing", "--in", again.Path("message"), "--sig", again.Path("signature"))
	again.Secrets = append(again.Secrets, p.Secrets...)
	for _, n := range again.Nodes {
		n.Stop()
	}
	again.CheckSecrets()
	if found, err := filepath.Glob(p.Path("*.escrow")); err != nil || len(found) != 3 {
		t.Errorf("%v: %v", found, err)
	}
}
