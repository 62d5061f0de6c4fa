package ceremonycmd

import (
	"cmp"
	"context"
	"crypto"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/tobesigned"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Input is the one input for which a ceremony permits the use of a key.
type Input struct {
	What   string // what the digest is: "sha256 digest", "sha256 of the ciphertext"
	Hash   string // by which the digest is made of a file: "sha256"
	Digest string // from the Open, in hexadecimal
	// Message is the bytes to be signed. It is set only if they have that digest, as computed here.
	Message []byte
	// Description says what Message is.
	tobesigned.Description
	// Missing says why there is no Message. It is empty for other uses than signing.
	Missing string
}

// inputFor returns the input of a ceremony, or nil if it has none. It returns an error too if the node
// gives bytes that are not the input.
func inputFor(ctx context.Context, s *cli.Session, c api.Ceremony) (*Input, error) {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil || o.Use == nil || o.Use.Input == nil {
		return nil, err
	}
	in := &Input{Digest: fmt.Sprintf("%x", o.Use.Input.Digest)}
	in.What, in.Hash = inputOf(o.Use)
	if o.Use.Action != fsm.ActionSign {
		return in, nil
	}
	if c.State == api.CeremonyDone || c.State == api.CeremonyFailed {
		in.Missing = "nodes keep the bytes only while the ceremony is open"
		return in, nil
	}
	var attached api.Attached
	if err := s.Call(ctx, api.CeremonyAttached, api.AttachedQuery{ID: o.Ceremony.String()}, &attached); err != nil {
		in.Missing = "the node does not give the bytes: " + api.OneLine(api.Plain(err.Error()))
		return in, nil
	}
	return in, in.take(o, attached.Message)
}

// take describes bytes that have the digest in an Open, and refuses others.
func (in *Input) take(o *fsm.Open, message []byte) error {
	if len(message) == 0 {
		in.Missing = fmt.Sprintf("only the digest is known: the caller attached no bytes, they are more than %d KiB, or the nodes have restarted since",
			api.MaxAttached>>10)
		return nil
	}
	hash, err := api.HashNamed(o.Use.Input.Hash)
	if err != nil || len(message) > api.MaxAttached || !tobesigned.HasDigest(message, hash, o.Use.Input.Digest) {
		in.Missing = "THE NODE GAVE OTHER BYTES than those that would be signed"
		return cli.Hint("nothing was signed. No honest node does that: tell the other operators, and ask another node",
			errors.New("the bytes that the node gives do not have the digest that the ceremony names"))
	}
	in.describe(message, hash)
	return nil
}

func (in *Input) describe(message []byte, hash crypto.Hash) {
	in.Message, in.Description, in.Missing = message, tobesigned.Describe(message), ""
	if hash == crypto.SHA1 || hash == crypto.MD5 {
		text := fmt.Sprintf("%v is broken: the caller may have OTHER BYTES with the same digest, and the signature fits those too", hash)
		in.Lines = append(in.Lines, tobesigned.Line{Label: "hash", Text: text, Warning: true})
	}
}

// show prints the input apart from the rest of a ceremony, with its digest last.
func (in *Input) show(a *cli.App, out io.Writer) error {
	if in == nil {
		return nil
	}
	fmt.Fprintln(out)
	return a.Print(out, func(w io.Writer) {
		if in.Missing != "" {
			cli.Row(w, "TO BE SIGNED", "NOT SHOWN: "+in.Missing)
		}
		if in.Message != nil {
			cli.Row(w, "TO BE SIGNED", in.Title)
		}
		for _, line := range in.Lines {
			mark := "  "
			if line.Warning {
				mark = "! "
			}
			cli.Row(w, mark+line.Label, line.Text)
		}
		if in.Message != nil {
			cli.Row(w, "checked here", fmt.Sprintf("these %d bytes have the digest below; ceremony show --save FILE saves them", len(in.Message)))
		}
		cli.Row(w, "DIGEST TO COMPARE", in.Digest+" ("+in.Hash+")")
	})
}

// showReview prints a ceremony and its input. file, if not empty, is compared with the input. refusal says
// why the ceremony must not be approved with this input.
func showReview(ctx context.Context, s *cli.Session, out io.Writer, c api.Ceremony, file string) (in *Input, refusal, err error) {
	if err := explain(ctx, s, out, c); err != nil {
		return nil, nil, err
	}
	if in, refusal = inputFor(ctx, s, c); refusal == nil && file != "" {
		refusal = compareFile(ctx, s.App, c, in, file)
	}
	return in, refusal, in.show(s.App, out)
}

// saveInput writes the bytes to be signed into a file.
func saveInput(ctx context.Context, s *cli.Session, c api.Ceremony, path string) error {
	in, err := inputFor(ctx, s, c)
	if err != nil {
		return err
	}
	if in == nil || in.Message == nil {
		return cli.Hint("ask the caller for them, and compare: nodectl ceremony approve ID --file FILE", errors.New("this ceremony has no bytes to save"))
	}
	return os.WriteFile(path, in.Message, 0o600)
}

// summaryOf says in one sentence what an Open asks for. The reason comes last, since it is anybody's text.
func summaryOf(o *fsm.Open, caller Caller) string {
	_, purpose, _ := strings.Cut(purposeOfOpen(o), ": ")
	sentence := "Operators are asked to " + purpose
	switch {
	case o.Use != nil:
		sentence = cmp.Or(caller.Name, "An unknown caller") + " asks to " + actionOf(o.Use)
	case o.Permit != nil:
		sentence = cmp.Or(caller.Name, "An unknown caller") + " asks to " + o.Permit.String()
	case o.Import != nil && o.Source != fsm.SharingRef{}:
		sentence = "An operator asks to import " + o.Import.Name + ", for which one host gets the DKEK"
	case o.Import != nil:
		sentence = "An operator asks to import " + o.Import.Name
	case o.Change != nil && o.Change.Rule.Approvals == 0:
		sentence = "An operator asks to remove the rule of " + o.Change.Name
	case o.Change != nil:
		sentence = fmt.Sprintf("An operator asks that %s needs the approval of %s", o.Change.Name, o.Change.Rule)
	case o.KeyPolicy != nil:
		sentence = "An operator asks to change the clients or copies of " + o.KeyPolicy.Name
	case purpose == "":
		sentence = "Operators are asked to approve a ceremony of the kind " + o.Kind.String()
	}
	if o.Reason != "" {
		sentence += ": " + o.Reason
	}
	return strings.Join(strings.Fields(api.OneLine(sentence)), " ")
}

func actionOf(u *fsm.KeyUse) string {
	key := fmt.Sprintf("%s@%d", u.Name, u.N)
	if u.N == 0 {
		key = "all versions of " + u.Name
	}
	verb := verbOf(u.Action)
	switch {
	case u.Action.Verb() == fsm.Manage:
		return verb + " " + key
	case u.Input == nil:
		return fmt.Sprintf("%s with %s, for %s of its own choice", verb, key, words.Count(u.Count, "input"))
	}
	return verb + " with " + key
}
