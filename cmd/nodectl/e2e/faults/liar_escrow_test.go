//go:build faults

package faults

import (
	"context"
	"errors"
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/transport"
)

// escrowLie is the lie of a dealer in an escrow.
const escrowLie = "another part for a person"

// keyOf writes a person's age key to a file, and returns the file and the recipient.
func keyOf(p *proctest.Cluster, person string) (file, recipient string) {
	p.T.Helper()
	identity, err := testage.GenerateIdentity()
	file = p.Path(person + ".key")
	if err == nil {
		err = os.WriteFile(file, []byte(identity.String()+"\n"), 0o600)
	}
	if err != nil {
		p.T.Fatal(err)
	}
	return file, identity.Recipient().String()
}

// wrongPart lets an honest node write the files of two people, while one dealer encrypts to
// them something else than it has committed to. No node can see that. Each person's check finds
// it, and names the dealer.
func wrongPart(p *proctest.Cluster, liar, writer *proctest.Node) {
	p.T.Helper()
	key, alice := keyOf(p, "alice")
	_, bob := keyOf(p, "bob")
	id, _ := liar.NodeKey()
	for _, lie := range []string{escrowLie, ""} {
		liar.Lie(lie)
		folder, err := os.MkdirTemp(p.Dir, "escrow")
		if err != nil {
			p.T.Fatal(err)
		}
		p.Nodectl(nil, "dkek", "escrow", "--threshold", "2", "--person", "alice="+alice+"@"+writer.Name, "--person", "bob="+bob+"@"+writer.Name)
		p.Nodectl(writer, "dkek", "escrow", folder)
		proctest.ShortenEscrowNames(p.T, folder)
		code, _, said := p.Try(nil, "dkek", "check", folder+"/alice.escrow", "--identity", key)
		if bad := strings.Contains(said, "node "+id.String()+" generated an invalid share for alice: does not match its commitment"); bad != (lie != "") ||
			bad != (code == 1) {
			p.T.Errorf("%q by %s, %v: exit %d, %s", lie, liar.Name, id, code, said)
		}
	}
}

// othersFile asks the dealers of an escrow for the part of a person whose file another node
// writes. The liar also writes a file, and gets only the parts for that one.
func (l *liar) othersFile() {
	_, alice := keyOf(l.p, "alice")
	_, bob := keyOf(l.p, "bob")
	opened := strings.TrimSpace(l.p.Nodectl(nil, "dkek", "escrow", "--threshold", "2",
		"--person", "alice="+alice+"@"+l.honest[0].Name, "--person", "bob="+bob+"@"+l.p.Nodes[0].Name, "--no-wait"))
	l.p.Nodectl(nil, "--key", l.p.Path("bob.pem"), "approve", opened, "--yes")
	id, err := cli.ParseRequestID(opened) // the two IDs have the same form
	if err != nil {
		l.T.Fatal(err)
	}
	ask := func(n *proctest.Node, person string) (shareAnswer, error) {
		var answer shareAnswer
		err := l.Call(l.T.Context(), n, "share.escrow", struct {
			Ceremony fsm.CeremonyID `cbor:"1,keyasint"`
			Index    uint64         `cbor:"2,keyasint"`
			Person   string         `cbor:"3,keyasint"`
		}{Ceremony: id, Person: person}, &answer)
		return answer, err
	}
	for _, n := range l.honest {
		l.p.Eventually(n.Name+" gives what the liar is to write", func(context.Context) error {
			_, err := ask(n, "bob")
			return err
		})
		answer, err := ask(n, "alice")
		var said *transport.RemoteError
		if !errors.As(err, &said) || said.Code != string(fsm.NotAllowed) ||
			!strings.Contains(said.Message, "includes no file for \"alice\" at node") || len(answer.Sealed) > 0 {
			l.T.Errorf("%s: alice's part, for a node that does not write her file: %v", n.Name, err)
		}
	}
	l.p.Nodectl(nil, "ceremony", "deny", opened, "--yes")
}
