package ceremonycmd

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// checkDecision returns an error if a ceremony must not be approved, or cannot be denied. For an
// approval it returns the Open that it has checked.
func checkDecision(ctx context.Context, s *cli.Session, c api.Ceremony, approve bool) (*fsm.Open, error) {
	if c.State == api.CeremonyDone || c.State == api.CeremonyFailed {
		return nil, cli.Hint("nodectl ceremony list has those that are open", fmt.Errorf("ceremony %s has ended: %s", c.ID, cli.StateOf(c)))
	}
	if !approve {
		return nil, nil
	}
	set, err := PinnedOperators(ctx, s)
	if err != nil {
		return nil, err
	}
	o, err := ReadOpen(ctx, s, set, c)
	if errors.Is(err, cli.ErrMemberGone) {
		return nil, cli.Hint("ask the other operators whether that is right; if so: nodectl cluster refresh, and repeat", err)
	}
	if err != nil {
		return nil, cli.Hint("do not approve it; ask the other operators", err)
	}
	if err := checkExpired(o, clockSlack); err != nil {
		return nil, cli.Hint("open another one; if this one should have time left, set the clock that is wrong",
			fmt.Errorf("%w. Clocks: %s", err, clocks(ctx, s)))
	}
	return o, nil
}

// decision returns where an approval or a denial is sent, how it is signed, and its verb.
func decision(approve bool) (route string, domain fsm.Domain, verb string) {
	if approve {
		return api.CeremonyApprove, fsm.DomainApproval, "approve"
	}
	return api.CeremonyDeny, fsm.DomainDeny, "deny"
}

// Review is what nodectl ceremony approve shows and checks before it asks, for callers that ask
// elsewhere than on a terminal.
type Review struct {
	Ceremony api.Ceremony // the node's word
	Digest   string       // SHA-256 of the bytes that would be signed, in hexadecimal
	Summary  string       // one sentence: "ci asks to sign with release@2: version 2.0"
	Input    *Input       // if it permits a use of a key for one input; else nil
	Lines    []Line
	Keys     []string       // the fingerprints in those bytes that the cluster file should have: all but a registered client's
	New      []api.Endpoint // the members in those bytes that the operator has not accepted, without the opener
	Caller   Caller         // who asks for the use of a key; zero for other kinds
	Refusal  error          // why it cannot be approved; nil if it can
}

// Line is one line of the explanation of a ceremony.
type Line struct {
	Label, Text string
	Detail      bool // it belongs to the line before
}

// ReviewCeremony fetches a ceremony, explains it and checks it. It signs nothing.
func ReviewCeremony(ctx context.Context, s *cli.Session, id string) (Review, error) {
	found, err := FindCeremony(ctx, s, id)
	if err != nil {
		return Review{}, err
	}
	o, err := fsm.ParseOpen(found.Open)
	if err != nil {
		return Review{}, err
	}
	recipients, err := RecipientsOf(o)
	if err != nil {
		return Review{}, err
	}
	var table strings.Builder
	if err := explain(ctx, s, &table, found); err != nil {
		return Review{}, err
	}
	input, misfit := inputFor(ctx, s, found)
	var caller Caller
	asked := *o // with its Permit and all approvers of its rule, which are taken out of o below
	if o.Use != nil {
		o.Use.Material = dkek.Fingerprint{} // it names the key that is used, not a person or a node
		if caller = CallerOf(ctx, s, o.Use.By.String()); caller.Source != "" {
			o.Use.By = dkek.Fingerprint{} // no cluster file has clients
		}
	}
	if o.Change != nil {
		change := *o.Change
		change.Rule.Clients = nil // no cluster file has them: their lines say so
		o.Change = &change
	}
	if o.Import != nil {
		terms := *o.Import
		terms.Policy.Clients = nil // no cluster file has them
		o.Import = &terms
	}
	o.KeyPolicy = nil // no cluster file has its clients: their lines say who they are
	if p := o.Permit; p != nil {
		caller = CallerOf(ctx, s, p.By.String())
		o.Permit = &fsm.Permit{} // no cluster file has the client that it is about
		if caller.Source == "" {
			o.Permit.By = p.By
		}
	}
	keys := fingerprintsIn(reflect.ValueOf([]any{o, recipients}))
	slices.Sort(keys)
	_, refusal := checkDecision(ctx, s, found, true)
	return Review{
		Ceremony: found, Digest: digestOfOpen(found), Lines: linesOf(table.String()), Keys: slices.Compact(keys),
		Refusal: cmp.Or(refusal, misfit), Summary: summaryOf(&asked, caller), Input: input, Caller: caller, New: newMembersIn(s, o),
	}, nil
}

// DecideReviewed approves or denies a ceremony, with the checks of nodectl ceremony approve and
// deny. It signs only the bytes that have the digest of a [Review]. reason is that of a denial.
func DecideReviewed(ctx context.Context, s *cli.Session, id, digest string, approve bool, reason string) (api.Ceremony, error) {
	found, err := FindCeremony(ctx, s, id)
	if err != nil {
		return api.Ceremony{}, err
	}
	if digestOfOpen(found) != digest {
		return api.Ceremony{}, cli.Hint("nothing was signed. The bytes of a ceremony never change: tell the other operators",
			errors.New("the node now gives other bytes to sign than those that were shown"))
	}
	if _, err := checkDecision(ctx, s, found, approve); err != nil {
		return api.Ceremony{}, err
	}
	if approve {
		if _, err := inputFor(ctx, s, found); err != nil {
			return api.Ceremony{}, err
		}
	}
	route, domain, _ := decision(approve)
	return signWithReason(ctx, s, route, domain, found, reason)
}

func digestOfOpen(c api.Ceremony) string {
	digest := sha256.Sum256(c.Open)
	return hex.EncodeToString(digest[:])
}

// linesOf splits the table that explain writes. Labels are ours, and none has two blanks in a row.
func linesOf(table string) []Line {
	var lines []Line
	for row := range strings.Lines(table) {
		label, text, _ := strings.Cut(strings.TrimSpace(row), "  ")
		line := Line{Label: label, Text: strings.TrimSpace(text), Detail: strings.HasPrefix(row, " ")}
		if label == "-" { // cli.Row writes that for an empty cell
			line.Label, line.Detail = "", true
		}
		lines = append(lines, line)
	}
	return lines
}

// fingerprintsIn finds fingerprints by their type, so that none is missed in any kind of ceremony.
func fingerprintsIn(v reflect.Value) (found []string) {
	if !v.IsValid() || !v.CanInterface() {
		return nil
	}
	switch it := v.Interface().(type) {
	case []byte:
		return nil
	case fsm.Operator:
		return []string{it.Fingerprint().String()}
	case dkek.Fingerprint:
		if it == (dkek.Fingerprint{}) {
			return nil
		}
		return []string{it.String()}
	}
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		return fingerprintsIn(v.Elem())
	case reflect.Slice:
		for i := range v.Len() {
			found = append(found, fingerprintsIn(v.Index(i))...)
		}
	case reflect.Struct:
		for i := range v.NumField() {
			found = append(found, fingerprintsIn(v.Field(i))...)
		}
	}
	return found
}

// DefaultFlags are the flags of a command that opens a ceremony, if only --reason is given.
func DefaultFlags(reason string) CeremonyFlags {
	return CeremonyFlags{Reason: reason, expires: time.Hour, apart: clockSlack}
}
