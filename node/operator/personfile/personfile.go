// Package personfile encodes and parses NAME.person, the file that holds a person's name and public keys. The format is
// that of an operator's .pub file with one additional comment line, so every command that accepts a .pub file also
// accepts a .person file. docs/format.md describes the format. Its API may change in any release.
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
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/client/callerkey"
)

// The name of each of a person's files is the person's name followed by one of these extensions.
const (
	Extension            = ".person"
	OperatorKeyExtension = ".pem"
	EscrowKeyExtension   = ".key"
)

// recipientLabel starts the comment line that holds [Person.Recipient].
const recipientLabel = "# escrow:"

// A Person is someone who can be an operator and hold an escrow share.
type Person struct {
	Name      string
	Public    []byte // the operator key, as a DER SubjectPublicKeyInfo
	Recipient string // the age public key to which the person's escrow share is encrypted
}

// Operator returns the person as an operator.
func (p Person) Operator() fsm.Operator { return fsm.Operator{Name: p.Name, Public: p.Public} }

// EscrowHolder returns the person as the holder of an escrow share.
func (p Person) EscrowHolder() dkek.Person { return dkek.Person{Name: p.Name, Recipient: p.Recipient} }

// Encode returns the content of the person's .person file.
func (p Person) Encode() []byte {
	key := pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: p.Public})
	return fmt.Appendf(nil, "# %s\n%s %s\n%s", p.Name, recipientLabel, p.Recipient, key)
}

// Parse decodes and validates a .person file. It tolerates changes that a text editor may have made, such as a
// byte-order mark or CRLF line endings.
func Parse(content []byte) (Person, error) {
	name, public, err := callerkey.ParsePublic(content)
	if err != nil {
		return Person{}, err
	}

	// Pass a copy to textfile.TrimLines, which overwrites its argument.
	var recipients []string
	for line := range strings.Lines(string(textfile.TrimLines(bytes.Clone(content)))) {
		if recipient, found := strings.CutPrefix(line, recipientLabel); found {
			recipients = append(recipients, strings.TrimSpace(recipient))
		}
	}
	if len(recipients) != 1 {
		return Person{}, fmt.Errorf("invalid .person file: exactly one line must begin with %q, "+
			"found %d", recipientLabel, len(recipients))
	}
	if fsm.ValidateName(name) != nil {
		return Person{}, errors.New(`the first line must be "# NAME", where NAME consists of a-z, 0-9 and -`)
	}
	p := Person{Name: name, Public: public, Recipient: recipients[0]}
	if err := escrow.CheckRecipient(p.EscrowHolder()); err != nil {
		return Person{}, err
	}
	return p, nil
}
