package ceremonycmd

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/textfile"
	"github.com/keycustodian/keycustodian/internal/tobesigned"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// explainUse shows what an approval permits, and to whom.
func explainUse(ctx context.Context, s *cli.Session, w io.Writer, u *fsm.KeyUse) {
	if u.N == 0 {
		cli.Row(w, "key", fmt.Sprintf("%s, all versions up to %d", u.Name, u.Newest))
	} else {
		cli.Row(w, "key", fmt.Sprintf("%s@%d", u.Name, u.N))
	}
	if u.Action.Verb() != fsm.Manage {
		cli.Row(w, "its fingerprint", u.Material)
	}
	cli.Row(w, "asked for by", CallerOf(ctx, s, u.By.String()).String())
	switch {
	case u.Action == fsm.ActionEnable:
		cli.Row(w, "permits", "to enable it")
	case u.Action == fsm.ActionDelete:
		cli.Row(w, "permits", "to destroy it for ever, "+afterWait(u.After))
	case u.Input == nil:
		cli.Row(w, "permits", fmt.Sprintf("to %s %s THAT THE CALLER CHOOSES, until it expires", u.Action, words.Count(u.Count, "input")))
	default:
		cli.Row(w, "permits", fmt.Sprintf("to %s this input, until it expires", u.Action))
		what, _ := inputOf(u)
		cli.Row(w, what, fmt.Sprintf("%x", u.Input.Digest))
		if u.Input.Scheme != "" {
			cli.Row(w, "scheme", u.Input.Scheme+" "+u.Input.Hash)
		}
		if len(u.Input.Additional) > 0 {
			cli.Row(w, "sha256 of the additional data", fmt.Sprintf("%x", u.Input.Additional))
		}
	}
}

func afterWait(milliseconds int64) string {
	wait := time.Duration(milliseconds) * time.Millisecond
	switch {
	case wait == 0:
		return "after the wait of the cluster's policy"
	case wait < time.Minute:
		return "AT ONCE"
	}
	return "after " + words.Duration(wait)
}

// inputOf says what the digest of a use is, and by which hash it is made of a file.
func inputOf(u *fsm.KeyUse) (what, hash string) {
	switch {
	case u.Action == fsm.ActionSign && u.Input.Hash != "":
		return u.Input.Hash + " digest", u.Input.Hash
	case u.Action == fsm.ActionDecrypt:
		return "sha256 of the ciphertext", api.SHA256
	case u.Action == fsm.ActionDerive:
		return "sha256 of the peer's key", api.SHA256
	}
	return "sha256 of the message", api.SHA256
}

// explainRule shows how the rule of a key would change.
func explainRule(w io.Writer, set fsm.OperatorSet, o *fsm.Open) {
	cli.Row(w, "key", o.Change.Name)
	now := 0
	if o.Rule != nil {
		now = o.Rule.Approvals
	}
	if o.Change.Rule.Approvals == 0 {
		cli.Row(w, "approvals needed", fmt.Sprintf("NONE from then on, now %d", now))
		return
	}
	cli.Row(w, "approvals needed", fmt.Sprintf("%d from then on, now %d", o.Change.Rule.Approvals, now))
	for _, approver := range o.Change.Rule.Approvers {
		note := ""
		if pinned, ok := set.Find(approver.Fingerprint()); !ok || pinned.Name != approver.Name {
			note = "  NOT AS IN YOUR CLUSTER FILE"
		}
		cli.Row(w, "  approver", approver.Name+" "+approver.Fingerprint().String()+note)
	}
	explainRuleOptions(w, o.Change.Rule)
}

// compareFile returns an error unless a file is the one input that a ceremony permits. If the file has the
// bytes to be signed, in describes them afterwards.
func compareFile(ctx context.Context, a *cli.App, c api.Ceremony, in *Input, path string) error {
	if in == nil {
		return cli.Hint("nothing was signed; leave out --file only if you approve what is shown above",
			errors.New("this ceremony names no input that a file could be compared with"))
	}
	o, err := fsm.ParseOpen(c.Open)
	if err != nil {
		return err
	}
	hash, err := api.HashNamed(in.Hash)
	if err != nil {
		return err
	}
	var content tobesigned.Recorder
	digest, err := digestOf(ctx, a, path, o.Use.Action, hash, &content)
	if err != nil {
		return err
	}
	if o.Use.Action == fsm.ActionSign {
		for _, message := range signedIn(content.Bytes()) {
			if tobesigned.HasDigest(message, hash, o.Use.Input.Digest) {
				in.describe(message, hash)
				return nil
			}
		}
	}
	if !bytes.Equal(digest, o.Use.Input.Digest) {
		return cli.Hint("nothing was signed: do not approve it, and ask the caller; to end it: nodectl ceremony deny "+o.Ceremony.String(),
			fmt.Errorf("%s is not what was asked for: its %s would be %x", path, in.What, digest))
	}
	if in.Missing != "" {
		in.Missing = fmt.Sprintf("your file has this digest, and more than %d KiB or nothing in it", api.MaxAttached>>10)
	}
	return nil
}

// signedIn returns what may be signed of a file: all of it, and the signed part of its one certificate, CRL or
// request. Of several in one file, a person might read another than the one that fits.
func signedIn(content []byte) (messages [][]byte) {
	if len(content) == 0 {
		return nil
	}
	whole := content
	if file, err := textfile.Blocks(bytes.Clone(content)); err == nil && len(file.Blocks) == 1 {
		whole = file.Blocks[0].Bytes
	}
	if part, ok := tobesigned.SignedPart(whole); ok {
		return [][]byte{content, part}
	}
	return [][]byte{content}
}

// digestOf hashes a file as the command for an action reads it. A message is also written to kept.
func digestOf(ctx context.Context, a *cli.App, path string, action fsm.KeyAction, hash crypto.Hash, kept io.Writer) ([]byte, error) {
	var content []byte
	var err error
	digest := hash.New()
	switch action {
	case fsm.ActionDerive:
		_, content, err = a.ReadPublic(ctx, path, "give the peer's public key")
	case fsm.ActionDecrypt:
		content, err = a.ReadIn(ctx, path, api.MaxCiphertext, "give the ciphertext")
		if decoded := textfile.Encoded(content, "ciphertext"); len(decoded) > 0 {
			content = decoded[0]
		}
	default:
		return cli.FromInput(ctx, a, path, func(r io.Reader) ([]byte, error) {
			_, err := io.Copy(io.MultiWriter(digest, kept), r)
			return digest.Sum(nil), err
		})
	}
	digest.Write(content)
	return digest.Sum(nil), err
}
