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
	cli.Row(w, "asked for by", callerCalled(ctx, s, u.By.String()))
	switch {
	case u.Action == fsm.ActionEnable:
		cli.Row(w, "permits", "to enable it")
	case u.Action == fsm.ActionDelete:
		cli.Row(w, "permits", "to destroy it for ever, "+afterWait(u.After))
	case u.Input == nil:
		cli.Row(w, "permits", fmt.Sprintf("to %s %d inputs THAT THE CALLER CHOOSES, until it expires", u.Action, u.Count))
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
	return "after " + wait.String()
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

// callerCalled names a key: an operator's or a node's by the cluster file, a client's by the node's word.
func callerCalled(ctx context.Context, s *cli.Session, fingerprint string) string {
	if set, err := PinnedOperators(ctx, s); err == nil {
		for _, o := range set.Operators {
			if o.Fingerprint().String() == fingerprint {
				return "operator " + o.Name + ", " + fingerprint
			}
		}
	}
	for _, m := range s.Members() {
		if m.Fingerprint == fingerprint {
			return "the program of node " + m.Name + ", " + fingerprint
		}
	}
	var list api.Clients
	if s.Call(ctx, api.ClientList, nil, &list) == nil {
		for _, c := range list.Clients {
			if c.Fingerprint == fingerprint {
				return "client " + c.Name + " (the node's word), " + fingerprint
			}
		}
	}
	return "NOBODY IN YOUR CLUSTER FILE, " + fingerprint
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
}

// stranded says which keys would have too few approvers among these operators, by the node's word.
// A node of an earlier version has no rules.
func stranded(ctx context.Context, s *cli.Session, operators []fsm.Operator) []string {
	var list api.KeyRules
	if s.Call(ctx, api.KeyRuleList, api.KeyRuleQuery{}, &list) != nil {
		return nil
	}
	return strandedRules(list.Rules, operators)
}

func strandedRules(rules []api.KeyRule, operators []fsm.Operator) (warnings []string) {
	for _, wire := range rules {
		rule := fsm.KeyRule{Approvals: wire.Approvals}
		for _, o := range wire.Approvers {
			rule.Approvers = append(rule.Approvers, fsm.Operator{Name: o.Name, Public: o.Public})
		}
		switch left := len(rule.Among(fsm.OperatorSet{Operators: operators})); {
		case left < rule.Approvals:
			warnings = append(warnings,
				fmt.Sprintf("key %s needs %s, and cannot be used afterwards: change its rule first (nodectl key rule set)", wire.Key, rule))
		case left == rule.Approvals && left < len(wire.Approvers)-len(wire.Former):
			warnings = append(warnings, fmt.Sprintf("key %s needs %s, and afterwards all who are left: "+
				"if one of them loses their key, nobody can use it or change its rule. Name more approvers (nodectl key rule set)", wire.Key, rule))
		}
	}
	return warnings
}

// compareFile returns an error unless a file is the one input that a ceremony permits.
func compareFile(ctx context.Context, a *cli.App, o *fsm.Open, path string) error {
	if o.Use == nil || o.Use.Input == nil {
		return cli.Hint("nothing was signed; leave out --file only if you approve what is shown above",
			errors.New("this ceremony names no input that a file could be compared with"))
	}
	what, name := inputOf(o.Use)
	hash, err := api.HashNamed(name)
	if err != nil {
		return err
	}
	digest, err := digestOf(ctx, a, path, o.Use.Action, hash)
	if err != nil {
		return err
	}
	if !bytes.Equal(digest, o.Use.Input.Digest) {
		return cli.Hint("nothing was signed: do not approve it, and ask the caller; to end it: nodectl ceremony deny "+o.Ceremony.String(),
			fmt.Errorf("%s is not what was asked for: its %s would be %x", path, what, digest))
	}
	a.Say("%s is what was asked for", path)
	return nil
}

// digestOf hashes a file as the command for an action reads it.
func digestOf(ctx context.Context, a *cli.App, path string, action fsm.KeyAction, hash crypto.Hash) ([]byte, error) {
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
			_, err := io.Copy(digest, r)
			return digest.Sum(nil), err
		})
	}
	digest.Write(content)
	return digest.Sum(nil), err
}
