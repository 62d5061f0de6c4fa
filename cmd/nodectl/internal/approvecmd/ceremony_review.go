package approvecmd

import (
	"cmp"
	"context"
	"io"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// approveCeremony shows a ceremony, prompts for confirmation, and signs an approval. If file is not empty,
// approveCeremony signs only if that file matches the ceremony's input, such as the message that a key would sign.
func approveCeremony(ctx context.Context, s *cli.Session, id, file string) error {
	after, err := reviewAndApprove(ctx, s, id, file)
	if err != nil {
		return err
	}
	return s.App.PrintID(after, after.ID)
}

// reviewAndApprove is like [approveCeremony], but returns the ceremony and prints nothing on stdout.
func reviewAndApprove(ctx context.Context, s *cli.Session, id, file string) (after api.Ceremony, _ error) {
	a, op := s.App, s.Operator()
	review, err := op.Review(ctx, id)
	if err != nil {
		return after, err
	}
	if err := showLinesForApproval(a, a.Err, review); err != nil {
		return after, err
	}

	// review.Refusal is the reason, if any, why the ceremony cannot be approved. It is returned only after the input
	// has been shown. The file is compared before that, because compareFile can add its contents to review.Input.
	refusalErr := review.Refusal
	if refusalErr == nil && file != "" {
		refusalErr = compareFile(ctx, a, review.Terms, review.Input, file)
	}
	if err := showInput(a, a.Err, review.Input); err != nil || refusalErr != nil {
		return after, cmp.Or(err, refusalErr)
	}
	if file != "" {
		a.Infof("%s matches the request", file)
	} else if review.Input != nil && review.Input.Message == nil { // the user has seen only a digest
		a.Infof("note: pass --file FILE to compare the digest with your own copy of the input")
	} else if review.Input != nil {
		a.Infof("note: nodectl ceremony show %.8s --save FILE saves the data to be signed", review.Ceremony.ID)
	}
	if note := SelfApprovalNote(ctx, s, review.Ceremony); note != "" {
		a.Infof("%s", note)
	}

	if err := confirmApproval(ctx, s, review); err != nil {
		return after, err
	}
	if review.Ceremony.NeedsDKEK { // it has its approvals, and lacks only a share of the escrow
		return review.Ceremony, op.SupplyDKEK(ctx, review.Ceremony)
	}
	if after, err = op.Approve(ctx, review); err != nil {
		return after, WithRuleHint(review.Ceremony, err)
	}
	a.Infof("approved: %d of %d", len(after.Approvals), after.Needed)
	if err := op.SupplyDKEK(ctx, after); err != nil {
		a.Infof("note: you have supplied no escrow share: %v", err)
	}
	return after, nil
}

// deny shows a ceremony and signs a denial.
func deny(ctx context.Context, s *cli.Session, id, reason string) error {
	a, op := s.App, s.Operator()
	found, err := FindCeremony(ctx, s, id)
	if err != nil {
		return err
	}
	r, err := op.Explain(ctx, found)
	if err != nil {
		return err
	}
	if err := showReview(a, a.Err, r); err != nil {
		return err
	}
	// There is no prompt for a ceremony that has ended, which Deny rejects anyway. A script may deny without --yes,
	// because a denial grants no access.
	ended := found.State == api.CeremonyDone || found.State == api.CeremonyFailed
	if a.IsInteractive() && !ended {
		if err := a.Confirm(ctx, "deny ceremony "+found.ID); err != nil {
			return err
		}
	}
	after, err := op.Deny(ctx, r, reason)
	if err != nil {
		return WithRuleHint(found, err)
	}
	if after.Outcome == "" {
		a.Infof("denied, but the ceremony stays open: it removes an operator or approver, " +
			"and enough others can still approve it. To stop it, ask the requester or the others to deny it too")
	} else {
		a.Infof("denied")
	}
	return a.PrintID(after, after.ID)
}

// WithRuleHint adds a hint about the key's approval rule if c concerns a key and err has the code CodeNotAllowed.
func WithRuleHint(c api.Ceremony, err error) error {
	if c.Key == "" {
		return err
	}
	return hints.WrapIfCode(api.CodeNotAllowed, "run nodectl key rule show "+c.Key+" to see who may approve", err)
}

// showLines prints the lines of a review as a table.
func showLines(a *cli.App, out io.Writer, lines []operator.Line) error {
	return a.PrintTable(out, func(w io.Writer) {
		for _, line := range lines {
			if line.Detail && line.Label != "" {
				line.Label = "  " + line.Label
			}
			cli.Row(w, line.Label, line.Text)
		}
	})
}

// confirmApproval prompts the user to confirm an approval.
//
// A ceremony can involve new members, whose keys the user has not yet accepted into the local trust store. An
// interactive confirmation also accepts them. With --yes the approval is refused, because a person must compare
// their keys.
func confirmApproval(ctx context.Context, s *cli.Session, r *operator.Review) error {
	prompt, members := "approve ceremony "+r.Ceremony.ID, r.NewMembers
	if len(members) == 0 {
		return s.App.Confirm(ctx, prompt)
	}
	if s.App.Yes || !s.App.IsInteractive() {
		return trust.UnacceptedError(members)
	}
	s.App.Infof("compare each new member's key with the fingerprint that nodectl node setup printed on its machine")
	if err := s.App.Confirm(ctx, "accept "+describe.MemberNames(members)+" as members, and "+prompt); err != nil {
		return err
	}
	return s.TrustStore().AcceptMembers(members)
}

// SelfApprovalNote returns a note on whether the key's approval rule counts the approval of a user who is approving
// their own request, or "" for any other approval. The note is only advisory, so errors are ignored.
func SelfApprovalNote(ctx context.Context, s *cli.Session, c api.Ceremony) string {
	if c.Key == "" || c.AskedBy == nil || s.Signer == nil {
		return ""
	}
	if own, err := trust.SignerFingerprint(s.Signer); err != nil || own != c.AskedBy.Fingerprint {
		return ""
	}
	var list api.KeyRules
	if err := s.Call(ctx, api.KeyRuleList, api.KeyRuleQuery{Key: c.Key}, &list); err != nil || len(list.Rules) == 0 {
		return ""
	}
	if list.Rules[0].ExcludesAsker {
		return "note: this is your own request, so the approval rule of key " + c.Key + " does not count your approval"
	}
	return "note: this is your own request, and the approval rule of key " + c.Key + " allows self-approval; " +
		"to forbid that, use nodectl key rule set --exclude-asker"
}

func showReview(a *cli.App, out io.Writer, r *operator.Review) error {
	if err := showLines(a, out, r.Lines); err != nil {
		return err
	}
	return showInput(a, out, r.Input)
}
