// Package ceremonycmd opens, checks, signs and follows ceremonies. It also has the commands
// about operators.
package ceremonycmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

func CeremonyCommand(a *cli.App) *cobra.Command {
	return cli.Noun("ceremony", "acts that need approvals", ceremonyList(a), ceremonyWatch(a), ceremonyShow(a), ceremonyApprove(a), ceremonyDeny(a))
}

// CeremonyFlags are the flags of all commands that open a ceremony.
type CeremonyFlags struct {
	Reason         string
	expires        time.Duration
	wait, NoWait   bool
	WaitsByDefault bool
	apart          time.Duration
}

// Add adds the flags to a command.
func (f *CeremonyFlags) Add(c *cobra.Command) {
	c.Flags().StringVar(&f.Reason, "reason", "", "`TEXT` for the record")
	cli.SecondsVar(c.Flags(), &f.expires, "expires", time.Hour, "the ceremony ends after `DURATION`, 24h at most")
	cli.DurationVar(c.Flags(), &f.apart, "clocks-apart", clockSlack,
		"sign even if the cluster's clocks differ from this machine's by up to `DURATION`, and the ceremony is open for that much longer")
	if f.WaitsByDefault {
		c.Flags().BoolVar(&f.NoWait, "no-wait", false, "do not wait for its end")
	} else {
		c.Flags().BoolVar(&f.wait, "wait", false, "wait for its end, with progress")
	}
}

// Terms returns the reason and the lifetime that the flags ask for.
func (f *CeremonyFlags) Terms() api.CeremonyTerms {
	return api.CeremonyTerms{Reason: f.Reason, ExpiresSeconds: int64(f.expires / time.Second)}
}

// Waits reports whether the command is to wait for the end of the ceremony.
func (f *CeremonyFlags) Waits() bool { return f.wait || f.WaitsByDefault && !f.NoWait }

// Validate returns a usage error if a duration is out of its range.
func (f *CeremonyFlags) Validate() error {
	if f.expires < time.Minute || f.expires > fsm.MaxCeremonyTime {
		return cli.Usage("--expires is between 1 minute and %s", words.Duration(fsm.MaxCeremonyTime))
	}
	if f.apart < 0 || f.apart > fsm.MaxCeremonyTime {
		return cli.Usage("--clocks-apart is between 0 and %s", words.Duration(fsm.MaxCeremonyTime))
	}
	return nil
}

// Checker compares an Open that a node made with what was asked for.
type Checker func(s *cli.Session, o *fsm.Open) error

// RunCeremony opens a ceremony, signs the caller's own approval, and waits for the end if the
// flags say so. It checks the Open before it signs it.
func RunCeremony(a *cli.App, c *cobra.Command, route string, request any, f CeremonyFlags, check Checker) error {
	if err := f.Validate(); err != nil {
		return err
	}
	return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
		approved, err := OpenCeremony(ctx, s, route, request, f, check)
		if err != nil {
			return err
		}
		sayWriters(s, approved)
		if f.Waits() {
			if approved, err = Await(ctx, s, approved); err != nil {
				return err
			}
		}
		sayLeftAfter(ctx, s, request, approved)
		return a.Show(approved, func(w io.Writer) { cli.Row(w, approved.ID) })
	})
}

// Await follows a ceremony and its successor to their end, and waits until the nodes have reported the result.
func Await(ctx context.Context, s *cli.Session, c api.Ceremony) (api.Ceremony, error) {
	c, err := s.Follow(ctx, c)
	if err != nil {
		return c, err
	}
	if err := s.FollowOn(ctx, c); err != nil {
		return c, err
	}
	settle(ctx, s, c)
	return c, nil
}

// OpenCeremony opens a ceremony, checks it, and signs the caller's own approval.
func OpenCeremony(ctx context.Context, s *cli.Session, route string, request any, f CeremonyFlags, check Checker) (api.Ceremony, error) {
	set, err := PinnedOperators(ctx, s)
	if err != nil {
		return api.Ceremony{}, err
	}
	if err := s.Freshen(ctx); err != nil {
		return api.Ceremony{}, err
	}
	var id fsm.CeremonyID // of the request and of the ceremony
	rand.Read(id[:])
	var opened api.Ceremony
	if err := s.Call(client.WithRequestID(ctx, id), route, request, &opened); err != nil {
		return opened, cli.RefusedWith(api.CodeWrongState,
			"nothing was opened: do what the error says; nodectl device list and nodectl dkek status show more", err)
	}
	s.App.Say("opened ceremony %s (%s), until %s", opened.ID, opened.Kind, cli.When(opened.ExpiresAt))
	if opened.Needed == 0 && route != api.KeyImportOpen { // keys are sent to its recipient, with or without approvals
		return opened, nil
	}
	if err := examine(ctx, s, set, opened, f, check); err != nil {
		return opened, takeBack(ctx, s, id, opened, err)
	}
	if opened.Needed == 0 {
		return opened, nil
	}
	approved, err := approveOwn(ctx, s, opened)
	if err != nil {
		return opened, cli.Hint(lookAt(opened), err)
	}
	return approved, nil
}

// examine returns an error if a ceremony is not what was asked for.
func examine(ctx context.Context, s *cli.Session, set fsm.OperatorSet, opened api.Ceremony, f CeremonyFlags, check Checker) error {
	o, err := ReadOpen(ctx, s, set, opened)
	if err != nil {
		return err
	}
	if o.Reason != f.Reason {
		return fmt.Errorf("the node gave the reason %.80q", o.Reason)
	}
	if err := check(s, o); err != nil {
		return err
	}
	s.App.SayNew(newMembersIn(s, o))
	return f.checkExpiry(o) // last: everything else is as asked for
}

// takeBack denies a ceremony that nodectl has opened and does not sign, and returns an error
// that says why. After the denial nobody can approve it by mistake, and the next try is not
// blocked by it. takeBack only denies the ID that was drawn here: another ceremony may be
// another operator's, which the node shows instead.
func takeBack(ctx context.Context, s *cli.Session, id fsm.CeremonyID, c api.Ceremony, cause error) error {
	var said *api.Error
	var nobody *client.UnreachableError
	if ctx.Err() != nil || errors.As(cause, &said) || errors.As(cause, &nobody) { // the check was not completed
		return cli.Hint(lookAt(c), cause)
	}
	hint := "see with nodectl ceremony show " + c.ID + " what was opened, and try again: if that differs too, tell the other operators"
	var known *cli.Hinted
	var apart *expiryError
	switch {
	case errors.As(cause, &apart):
		hint = apart.hint()
		cause = fmt.Errorf("%w. Clocks differ: %s", cause, clocks(ctx, s))
	case errors.As(cause, &known):
		hint = known.Hint
	}
	o, err := fsm.ParseOpen(c.Open)
	if err != nil || o.Ceremony != id || c.ID != id.String() || len(c.Approvals) > 0 {
		return cli.Hint(lookAt(c), cause)
	}
	if _, err := sign(ctx, s, api.CeremonyDeny, fsm.DomainDeny, c); err != nil {
		return cli.Hint("deny it: nodectl ceremony deny "+c.ID+"; then "+hint,
			fmt.Errorf("%w. The ceremony stays open, because it could not be denied: %v", cause, err))
	}
	return cli.Hint(hint, fmt.Errorf("%w. Nothing was signed but a denial of ceremony %s, which has ended it", cause, c.ID))
}

// lookAt is the hint for a ceremony that stays open.
func lookAt(c api.Ceremony) string {
	return fmt.Sprintf("look at it with nodectl ceremony show %s, and if it is not what you asked for: nodectl ceremony deny %[1]s", c.ID)
}

// approveOwn signs the caller's approval.
func approveOwn(ctx context.Context, s *cli.Session, opened api.Ceremony) (api.Ceremony, error) {
	for _, warning := range opened.Warnings {
		s.App.Say("warning: %s", warning)
	}
	approved, err := sign(ctx, s, api.CeremonyApprove, fsm.DomainApproval, opened)
	if opened.Kind == fsm.CeremonyKeyRule.String() && errors.Is(err, &api.Error{Code: api.CodeNotAllowed}) {
		s.App.Say("%v: its approvers run nodectl ceremony approve %s", err, opened.ID)
		return opened, nil
	}
	if err != nil {
		return opened, err
	}
	s.App.Say("signed your own approval: %d of %d", len(approved.Approvals), approved.Needed)
	if left := approved.Needed - len(approved.Approvals); left > 0 {
		who := "other operators"
		if o, err := fsm.ParseOpen(opened.Open); err == nil && o.Rule != nil && o.Rule.Approvals > 0 {
			who = "other operators or the key's approvers"
		}
		s.App.Say("%d more needed: %s run nodectl ceremony approve %s", left, who, approved.ID)
	}
	return approved, nil
}

// sign sends the caller's signature over the exact bytes of an Open.
func sign(ctx context.Context, s *cli.Session, route string, domain fsm.Domain, c api.Ceremony) (api.Ceremony, error) {
	return signWithReason(ctx, s, route, domain, c, "")
}

// signWithReason is sign for a denial that has a reason.
func signWithReason(ctx context.Context, s *cli.Session, route string, domain fsm.Domain, c api.Ceremony, reason string) (api.Ceremony, error) {
	var after api.Ceremony
	signer, err := s.OperatorKey(ctx)
	if err != nil {
		return after, err
	}
	fingerprint, err := SignerFingerprint(signer)
	if err != nil {
		return after, err
	}
	signature, err := cli.SignCeremony(ctx, signer, domain, c)
	if err != nil {
		return after, err
	}
	request := api.CeremonySignRequest{ID: c.ID, Operator: fingerprint, Signature: signature, Reason: reason}
	if err := s.Call(ctx, route, request, &after); err != nil {
		return after, err
	}
	if after.ID != c.ID || !bytes.Equal(after.Open, c.Open) {
		return after, cli.ErrAnotherCeremony
	}
	return after, nil
}

func ceremonyShow(a *cli.App) *cobra.Command {
	var save string
	c := &cobra.Command{
		Use: "show ID", Short: "show what a ceremony is about, and what it would change", Args: cobra.ExactArgs(1),
		Example: "  nodectl ceremony show 74415eeb\n  nodectl ceremony show 74415eeb --save request.bin",
		RunE: func(c *cobra.Command, args []string) error {
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
				found, err := FindCeremony(ctx, s, args[0])
				if err != nil {
					return err
				}
				if save != "" {
					if err := saveInput(ctx, s, found, save); err != nil {
						return err
					}
				}
				if a.Output == "json" {
					return a.Show(found, nil)
				}
				_, misfit, err := showReview(ctx, s, a.Out, found, "")
				return cmp.Or(err, misfit)
			})
		},
	}
	c.Flags().StringVar(&save, "save", "", "write the bytes that a key is asked to sign into `FILE`, once their digest is checked")
	return c
}

// FindCeremony asks a node for a ceremony. It does not verify the answer.
func FindCeremony(ctx context.Context, s *cli.Session, id string) (api.Ceremony, error) {
	var found api.Ceremony
	err := s.Call(ctx, api.CeremonyShow, api.CeremonyQuery{ID: id}, &found)
	return found, err
}

func ceremonyApprove(a *cli.App) *cobra.Command {
	var file string
	c := &cobra.Command{
		Use: "approve ID", Short: "show a ceremony, and sign it",
		Long: `Shows what the ceremony is for and what it changes, read from the exact bytes that
are signed, and then signs them with your key. Shares move only when enough
operators have signed.

For the use of a key, give your own copy of the input with --file: the file that is
signed, the ciphertext, or the peer's public key. If it differs, nothing is signed.
A certificate, CRL or request in PEM or DER fits if its signed part does.

If a request to sign carries its bytes, their digest is checked here, and they are
shown in words. A line with ! gives unusual power, or is not understood.`,
		Example: "  nodectl ceremony list\n  nodectl ceremony approve 74415eeb\n  nodectl ceremony approve 74415eeb --file release.tar",
		Args:    cobra.ExactArgs(1),
		RunE:    func(c *cobra.Command, args []string) error { return decide(a, c, args[0], true, file, "") },
	}
	c.Flags().StringVar(&file, "file", "", "approve only if this `FILE` is the input that the key is used for")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	return c
}

func ceremonyDeny(a *cli.App) *cobra.Command {
	var reason string
	c := &cobra.Command{
		Use: "deny ID", Short: "show a ceremony, and sign against it", Args: cobra.ExactArgs(1),
		Long: `Shows a ceremony, and signs against it. That ends it, with two exceptions.

A change that removes an operator's key stays open while enough operators to
approve it have not denied it. A rule that drops an approver stays open after
that approver's denial, while enough others can approve it. The operator who
asked for such a ceremony ends it alone.`,
		Example: `  nodectl ceremony deny 74415eeb --reason "not the file of the release"`,
		RunE: func(c *cobra.Command, args []string) error {
			if len(reason) > fsm.MaxReason || !utf8.ValidString(reason) {
				return cli.Usage("--reason is UTF-8 of up to %d bytes", fsm.MaxReason)
			}
			return decide(a, c, args[0], false, "", reason)
		},
	}
	c.Flags().StringVar(&reason, "reason", "", "`TEXT` for the one who asked, and for the record")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	return c
}

// decide shows a ceremony, and signs for or against it. file, if not empty, must be its input. reason is that of a denial.
func decide(a *cli.App, c *cobra.Command, id string, approve bool, file, reason string) error {
	return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
		found, err := FindCeremony(ctx, s, id)
		if err != nil {
			return err
		}
		input, misfit, err := showReview(ctx, s, a.Err, found, file)
		if err != nil {
			return err
		}
		checked, err := checkDecision(ctx, s, found, approve)
		if err != nil {
			return err
		}
		switch {
		case !approve:
		case misfit != nil:
			return misfit
		case file != "":
			a.Say("%s is what was asked for", file)
		case input != nil && input.Message == nil:
			a.Say("note: the input was not compared with a copy of your own: --file FILE does that")
		}
		if approve {
			sayOwnRequest(ctx, s, found)
		}
		route, domain, verb := decision(approve)
		if approve {
			err = confirmApproval(ctx, s, checked)
		} else if a.Asked() { // a script may deny without --yes: that gives nothing away
			err = a.Confirm(ctx, verb+" ceremony "+found.ID)
		}
		if err != nil {
			return err
		}
		after, err := signWithReason(ctx, s, route, domain, found, reason)
		if err != nil && found.Key != "" {
			return cli.RefusedWith(api.CodeNotAllowed, "nodectl key rule show "+found.Key+" names those who may approve", err)
		}
		if err != nil {
			return err
		}
		switch {
		case approve:
			a.Say("approved: %d of %d", len(after.Approvals), after.Needed)
		case after.Outcome == "":
			a.Say("denied, but the ceremony stays open: it removes somebody, and enough others can still approve it")
		default:
			a.Say("denied")
		}
		return a.Show(after, func(w io.Writer) { cli.Row(w, after.ID) })
	})
}

// WantKind checks the kind of the ceremony that the node opened.
func WantKind(o *fsm.Open, kind fsm.CeremonyKind) error {
	if o.Kind != kind {
		return fmt.Errorf("the node opened a %s ceremony, not a %s", o.Kind, kind)
	}
	return nil
}
