// Package personfile reads and writes NAME.person, the file with a person's name and public keys. It is an operator's
// .pub file with one more comment, so every command that takes such a file takes it too. docs/format.md describes it.
package personfile

import (
	"bytes"
	"encoding/pem"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/callerkey"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
)

// The files of a person are named after the person, with these endings.
const (
	Extension            = ".person"
	OperatorKeyExtension = ".pem"
	EscrowKeyExtension   = ".key"
)

const recipientLabel = "# escrow:"

// Person is somebody who can be an operator, and keep a share of an escrow.
type Person struct {
	Name      string
	Public    []byte // the operator key, as a DER SubjectPublicKeyInfo
	Recipient string // the age key to which a share is encrypted
}

// Operator returns the person as an operator.
func (p Person) Operator() fsm.Operator { return fsm.Operator{Name: p.Name, Public: p.Public} }

// EscrowHolder returns the person as the keeper of a share.
func (p Person) EscrowHolder() dkek.Person { return dkek.Person{Name: p.Name, Recipient: p.Recipient} }

// Encode returns the content of the file.
func (p Person) Encode() []byte {
	key := pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: p.Public})
	return fmt.Appendf(nil, "# %s\n%s %s\n%s", p.Name, recipientLabel, p.Recipient, key)
}

// Parse reads the content of a file, which an editor may have saved again.
func Parse(content []byte) (Person, error) {
	name, public, err := callerkey.ParsePublic(content)
	if err != nil {
		return Person{}, err
	}
	var recipients []string
	for line := range strings.Lines(string(textfile.Plain(bytes.Clone(content)))) {
		if recipient, found := strings.CutPrefix(strings.TrimSpace(line), recipientLabel); found {
			recipients = append(recipients, strings.TrimSpace(recipient))
		}
	}
	if len(recipients) != 1 {
		return Person{}, fmt.Errorf("has %d lines that begin with %q, and needs one", len(recipients), recipientLabel)
	}
	if fsm.ValidateName(name) != nil {
		return Person{}, errors.New(`the first line is not "# NAME", with a name of a-z, 0-9 and -`)
	}
	p := Person{Name: name, Public: public, Recipient: recipients[0]}
	if err := escrow.CheckRecipient(p.EscrowHolder()); err != nil {
		return Person{}, err
	}
	return p, nil
}
