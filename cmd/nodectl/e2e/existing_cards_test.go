package e2e

import (
	"os"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// A DKEK is imported from two files at two nodes, makes a key, and is exported in two files of
// two holders. None of it is found in the clear anywhere.
func TestDKEKOfExistingCardsIsImportedAndExported(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	p := proctest.StartNodes(t, 3)
	p.Init(p.Nodes[0])
	for _, n := range p.Nodes[1:] {
		p.Join(n)
	}
	p.AwaitVoters()
	shares := []*dkek.Secret{secret.Random(dkek.Size), secret.Random(dkek.Size)}
	whole, err := dkek.CombineXORShares(shares)
	if err != nil {
		t.Fatal(err)
	}
	kcv := dkek.KCVOf(whole).String()
	addSecret(p, "DKEK", whole)
	var files []typedFile
	for i, name := range []string{"one", "two"} {
		f := typedFile{p.Path(name + ".pbe"), newPassword(p, name)}
		addSecret(p, "share in "+f.name, shares[i])
		key, err := keyblob.NewShareKey(t.Context(), fileContent(t, f.password), nil)
		if err != nil {
			t.Fatal(err)
		}
		file, err := keyblob.SealShareWith(key, shares[i])
		if err == nil {
			err = os.WriteFile(f.name, file, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, f)
	}
	a, b := p.Nodes[0], p.Nodes[2]
	p.Route(nil, "import", "--at", a.Name, "--at", b.Name+"=1", "--kcv", kcv, "--reason", "existing cards")
	if out, want := typeIn(p, "enter", []*proctest.Node{a, b}, files), "KCV  "+kcv+"\n"; out != want {
		t.Errorf("it says %q, want %q", out, want)
	}
	p.AwaitReady()
	p.Nodectl(nil, "key", "create", "k", "--type", "ecdsa-p256")

	var partials []*dkek.Secret
	for _, f := range exportDKEK(p, a, b) {
		content, err := os.ReadFile(f.name)
		if err != nil {
			t.Fatal(err)
		}
		share, err := keyblob.OpenShare(t.Context(), fileContent(t, f.password), content, nil)
		if err != nil {
			t.Fatal(err)
		}
		addSecret(p, "partial in "+f.name, share)
		partials = append(partials, share)
	}
	if again, err := dkek.CombineXORShares(partials); err != nil || !again.Equal(whole) {
		t.Errorf("another DKEK went out than came in: %v", err)
	}
	for _, n := range p.Nodes {
		n.Stop()
	}
	p.CheckSecrets()
}

// typedFile is a share file and the file with its password.
type typedFile struct{ name, password string }

// exportDKEK makes each of these holders write a share file of the DKEK.
func exportDKEK(p *proctest.Cluster, at ...*proctest.Node) (files []typedFile) {
	p.T.Helper()
	open := []string{"dkek", "export", "--reason", "to cards"}
	for _, n := range at {
		open = append(open, "--holder", n.Name)
	}
	p.Nodectl(nil, open...)
	for _, n := range at {
		f := typedFile{p.Path(n.Name + ".pbe"), newPassword(p, n.Name)}
		p.Nodectl(n, "dkek", "export", f.name, "--password-source", "file:"+f.password)
		files = append(files, f)
	}
	return files
}

// typeIn types in one file at each of the nodes, all at once, and returns the output of the
// last.
func typeIn(p *proctest.Cluster, command string, at []*proctest.Node, files []typedFile) string {
	p.T.Helper()
	type answer struct {
		code      int
		out, said string
	}
	answers := make([]answer, len(at))
	var all sync.WaitGroup
	for i, n := range at {
		all.Go(func() {
			args := []string{"--timeout", proctest.SettleTime.String(), "dkek", command, files[i].name, "--password-source", "file:" + files[i].password}
			answers[i].code, answers[i].out, answers[i].said = p.Try(n, args...)
		})
	}
	all.Wait()
	for i, a := range answers {
		if a.code != 0 {
			p.T.Fatalf("dkek %s at %s: exit %d\n%s%s", command, at[i].Name, a.code, a.out, a.said)
		}
	}
	return answers[len(at)-1].out
}

// newPassword writes a password to a file. The test later finds it if it is stored anywhere else.
func newPassword(p *proctest.Cluster, name string) (file string) {
	p.T.Helper()
	file = p.Path("password-" + name)
	text := []byte("of " + name + ": " + dkek.KCVOf(secret.Random(dkek.Size)).String())
	if err := os.WriteFile(file, text, 0o600); err != nil {
		p.T.Fatal(err)
	}
	p.Secrets = append(p.Secrets, proctest.Secret{Name: "password " + name, Home: file, Value: text})
	return file
}

// addSecret adds a secret that must not be found in the clear at the end.
func addSecret(p *proctest.Cluster, name string, s *secret.Bytes) {
	s.With(func(value []byte) {
		p.Secrets = append(p.Secrets, proctest.Secret{Name: name, Value: append([]byte(nil), value...)})
	})
}

func fileContent(t *testing.T, name string) *secret.Bytes {
	t.Helper()
	content, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return secret.Take(content)
}
