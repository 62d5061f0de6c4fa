package operator

import (
	"context"
	"crypto"
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/review"
)

// Input is the one input for which a ceremony permits the use of a key.
type Input struct {
	What   string // what the digest is: "sha256 digest", "sha256 of the ciphertext"
	Hash   string // by which the digest is made of a file: "sha256"
	Digest string // from the Open, in hexadecimal
	// Message is the bytes to be signed. It is set only if they have that digest, as computed here.
	Message []byte
	// Title and Lines say what Message is.
	Title string
	Lines []Line
	// Missing says why there is no Message. It is empty for other uses than signing.
	Missing string
}

// inputFor returns the input of a ceremony, or nil if it has none. It returns an error too if the node
// gives bytes that are not the input.
func (op *Operator) inputFor(ctx context.Context, c api.Ceremony) (*Input, error) {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil || o.Use == nil || o.Use.Input == nil {
		return nil, err
	}
	in := &Input{Digest: fmt.Sprintf("%x", o.Use.Input.Digest)}
	in.What, in.Hash = review.InputOf(o.Use)
	if o.Use.Action != fsm.ActionSign {
		return in, nil
	}
	if c.State == api.CeremonyDone || c.State == api.CeremonyFailed {
		in.Missing = "nodes keep the bytes only while the ceremony is open"
		return in, nil
	}
	attached, err := op.session.Client.CeremonyAttached(op.session.Traced(ctx), api.AttachedQuery{ID: o.Ceremony.String()})
	if err != nil {
		in.Missing = "the node does not give the bytes: " + api.OneLine(api.Plain(err.Error()))
		return in, nil
	}
	return in, in.take(attached.Message)
}

// take describes bytes that have the digest in an Open, and refuses others.
func (in *Input) take(message []byte) error {
	if len(message) == 0 {
		in.Missing = fmt.Sprintf("only the digest is known: the caller attached no bytes, they are more than %d KiB, "+
			"or the nodes have restarted since",
			api.MaxAttached>>10)
		return nil
	}
	if len(message) > api.MaxAttached || !in.Match(message) {
		in.Missing = "THE NODE GAVE OTHER BYTES than those that would be signed"
		return hints.With("nothing was signed. No honest node does that: tell the other operators, "+
			"and ask another node",
			errors.New("the bytes that the node gives do not have the digest that the ceremony names"))
	}
	return nil
}

// Match reports whether message has the digest of an input that is signed. If so, it becomes Message, and is described.
func (in *Input) Match(message []byte) bool {
	hash, err := api.HashNamed(in.Hash)
	digest, malformed := hex.DecodeString(in.Digest)
	if err != nil || malformed != nil || !tobesigned.HasDigest(message, hash, digest) {
		return false
	}
	described := tobesigned.Describe(message)
	in.Message, in.Title, in.Lines, in.Missing = message, described.Title, nil, ""
	for _, l := range described.Lines {
		in.Lines = append(in.Lines, Line{Label: l.Label, Text: l.Text, Warning: l.Warning})
	}
	if hash == crypto.SHA1 || hash == crypto.MD5 {
		text := hash.String() +
			" is broken: the caller may have OTHER BYTES with the same digest, and the signature fits those too"
		in.Lines = append(in.Lines, Line{Label: "hash", Text: text, Warning: true})
	}
	return true
}
