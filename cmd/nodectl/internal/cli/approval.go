package cli

import (
	"cmp"
	"context"
	"errors"
	"os"
	"reflect"
	"regexp"
	"slices"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// A request that needs approvals is not executed immediately. The cluster opens a ceremony to collect the approvals,
// and responds with an error that describes the ceremony in an [api.Pending]. The command waits for the approvers.
// With --no-wait it prints the ceremony's ID instead, and the user repeats it once they have approved.

// AddWaitFlags adds the mutually exclusive flags --wait and --no-wait, and replaces c.PreRunE to validate them.
// --wait=false is equivalent to --no-wait. If neither flag is given, both variables are false.
func AddWaitFlags(c *cobra.Command, wait, noWait *bool, help string) {
	c.Flags().BoolVar(wait, "wait", false, help)
	c.Flags().BoolVar(noWait, "no-wait", false, "do not wait for approvals, or for a ceremony to finish")
	c.PreRunE = func(c *cobra.Command, _ []string) error {
		if *wait && *noWait {
			return usage.Errorf("--wait and --no-wait cannot be used together")
		}
		*noWait = HasNoWait(c)
		return nil
	}
}

// HasNoWait reports whether the user passed --no-wait or --wait=false to c.
func HasNoWait(c *cobra.Command) bool {
	wait, _ := c.Flags().GetBool("wait")
	noWait, _ := c.Flags().GetBool("no-wait")
	return noWait || (c.Flags().Changed("wait") && !wait)
}

// AddApprovalFlags adds --reason, --approve-within, --wait and --no-wait to a command that may need approvals. Such a
// command waits for them unless noWait is set. Validate the values with [ValidateApprovalFlags].
func AddApprovalFlags(c *cobra.Command, reason *string, within *time.Duration, noWait *bool) {
	c.Flags().StringVar(reason, "reason", "", "`TEXT` for the audit log, and for the approvers if any are needed")
	SecondsVar(c.Flags(), within, "approve-within", time.Hour,
		"`DURATION` within which approvals must be collected and used, 24h at most")
	AddWaitFlags(c, new(bool), noWait, "wait for any required approvals, and for the result (the default)")
}

// ValidateApprovalFlags returns a usage error if the value of --reason or --approve-within is invalid.
func ValidateApprovalFlags(reason string, within time.Duration) error {
	if within < time.Minute || within > fsm.MaxCeremonyTTL {
		return usage.Errorf("--approve-within must be between 1 minute and %s", words.Duration(fsm.MaxCeremonyTTL))
	}
	if len(reason) > fsm.MaxReasonLen || !utf8.ValidString(reason) {
		return usage.Errorf("--reason must be valid UTF-8 of at most %d bytes", fsm.MaxReasonLen)
	}
	return nil
}

// WithApprovalFlags calls [AddApprovalFlags] for a command whose requests may need approvals, because of a key's
// approval rule or because of dual control. It also applies [App.WithApprovalProgress].
func (a *App) WithApprovalFlags(c *cobra.Command) *cobra.Command {
	var within time.Duration
	var noWait bool
	AddApprovalFlags(c, &a.Approval.Reason, &within, &noWait)
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		if err := ValidateApprovalFlags(a.Approval.Reason, within); err != nil {
			return err
		}
		a.Approval.Wait = !noWait
		if c.Flags().Changed("approve-within") { // otherwise the node applies the same default
			a.Approval.Expires = within
		}
		return run(c, args)
	}
	return a.WithApprovalProgress(c)
}

// approvalWait is the state of a command's wait for approvals.
type approvalWait struct {
	started chan struct{} // closed by the first report
	input   string        // the regular file with the input of the command's key operation, if any

	mu         sync.Mutex  // serialises the reports of concurrent requests
	pending    api.Pending // the latest report
	reportedAt time.Time
}

// WithApprovalProgress wraps c.RunE so that its sessions call [Session.ReportPending] while a request waits for
// approvals. It identifies the pending ceremony if the command is interrupted or does not wait. Call it directly for a
// command that fills in a.Approval itself.
func (a *App) WithApprovalProgress(c *cobra.Command) *cobra.Command {
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		w := &approvalWait{started: make(chan struct{}), input: inputFile(c)}
		a.wait = w
		err := run(c, args)
		interrupted := errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled)
		if interrupted && w.pending.Ceremony != "" {
			w.pending.SecondsLeft = max(0, w.pending.SecondsLeft-int64(time.Since(w.reportedAt)/time.Second))
			return &approvalPendingError{err, w.pending}
		}
		apiErr, ok := errors.AsType[*api.Error](err)
		if !ok || apiErr.Pending == nil || a.Approval.Wait {
			return err
		}
		id := apiErr.Pending.Ceremony
		a.Infof("%s", api.Plain(err.Error()))
		a.Infof("approvers run nodectl approve %s; then repeat this command to complete it", id)
		a.reportUnapproved(id)
		return a.PrintID(map[string]any{"id": id, "state": api.CeremonyOpen, "pending": apiErr.Pending}, id)
	}
	return c
}

// inputFile returns the file that --in or --peer names, or "" if there is none that can be read a second time.
func inputFile(c *cobra.Command) string {
	flag := c.Flag("in")
	if flag == nil {
		flag = c.Flag("peer")
	}
	if flag == nil || flag.Value.String() == "-" {
		return ""
	}
	if info, err := os.Stat(flag.Value.String()); err != nil || !info.Mode().IsRegular() {
		return ""
	}
	return flag.Value.String()
}

// PrintCeremony prints the ID of a command's ceremony, and reports if that ceremony is still missing approvals.
func (a *App) PrintCeremony(c api.Ceremony) error {
	if c.State == api.CeremonyOpen {
		a.reportUnapproved(c.ID)
	}
	return a.PrintID(c, c.ID)
}

// reportUnapproved reports that a command did not wait for the approvals that the ceremony id is missing.
func (a *App) reportUnapproved(id string) {
	a.Infof("nothing has changed yet as a result of this request, because approvals are missing; "+
		"to see their state, run nodectl ceremony show %.8s", id)
}

// ReportPending prints the progress of a request that waits for approvals. The first time that it sees a ceremony, it
// also offers the caller to approve it. The command must be wrapped by [App.WithApprovalProgress].
func (s *Session) ReportPending(ctx context.Context, p api.Pending) {
	w := s.App.wait
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.reportedAt.IsZero() {
		close(w.started)
		s.reportVoidedAttempt(ctx, p.Ceremony)
	}
	isNew := p.Ceremony != w.pending.Ceremony
	w.pending, w.reportedAt = p, time.Now()
	s.App.logPending(p)
	if isNew && s.App.OfferApproval != nil {
		s.App.OfferApproval(ctx, s, p.Ceremony, w.input)
	}
}

// reportIfVoided reports that the approvals of p are lost, if that is why a request now waits for another ceremony.
func (s *Session) reportIfVoided(ctx context.Context, p api.Pending) {
	c, err := s.CeremonyShow(ctx, api.CeremonyQuery{ID: p.Ceremony})
	switch {
	case err != nil: // a client may not read ceremonies
		s.App.Infof("the request needs another ceremony; if the operators, the key or its rule have changed, "+
			"the approvals of ceremony %.8s are void", p.Ceremony)
	case c.State == api.CeremonyFailed:
		s.App.reportVoided(c)
	}
}

// reportVoidedAttempt reports if an earlier run of the command had approvals that a change has voided, which is why the
// request now waits for the ceremony id. It does nothing for a client, which may not list ceremonies.
func (s *Session) reportVoidedAttempt(ctx context.Context, id string) {
	if s.File == nil || s.Signer == nil || !s.File.HasOperator(s.Signer) {
		return
	}
	list, _ := s.CeremonyList(ctx, api.CeremonyListQuery{}) // the request does not depend on this report
	i := slices.IndexFunc(list.Ceremonies, func(c api.Ceremony) bool { return c.ID == id })
	if i < 0 {
		return
	}
	current := list.Ceremonies[i]
	for _, c := range list.Ceremonies {
		isSameAction := c.Kind == current.Kind && c.Key == current.Key && c.Action == current.Action
		wouldBeValid := c.Outcome == string(fsm.OutcomeVoid) && c.ExpiresAt.After(current.OpenedAt)
		if isSameAction && wouldBeValid && len(c.Approvals) > 0 && reflect.DeepEqual(c.AskedBy, current.AskedBy) {
			s.App.reportVoided(c)
		}
	}
}

func (a *App) reportVoided(c api.Ceremony) {
	a.Infof("ceremony %.8s is void, and so are its approvals (%d of %d): %s; requesting them again",
		c.ID, len(c.Approvals), c.Needed, cmp.Or(c.Detail, c.Outcome))
}

// approvalPendingError reports that a command was interrupted or timed out while it waited for approvals.
type approvalPendingError struct {
	error
	pending api.Pending
}

func (e *approvalPendingError) Unwrap() error { return e.error }

// logPending prints how many approvals a request has, how much time is left, and the command that approves it,
// unless that command has already been printed.
func (a *App) logPending(p api.Pending) {
	command := "; approve with: nodectl approve " + p.Ceremony
	if a.isAnnounced(p.Ceremony) {
		command = ""
	}
	a.Infof("waiting for approvals, %d of %d, expires in %s%s",
		p.Approvals, p.Needed, words.Duration(time.Duration(p.SecondsLeft)*time.Second), command)
}

// approvalCommand matches a command that approves a ceremony or a plan by its full ID.
var approvalCommand = regexp.MustCompile(`nodectl approve ([0-9a-f]{32,})`)

// recordAnnounced records, for isAnnounced, the IDs of the approval commands in a message that is being printed.
func (a *App) recordAnnounced(message string) {
	if a.announced != nil {
		for _, match := range approvalCommand.FindAllStringSubmatch(message, -1) {
			a.announced.Store(match[1], true)
		}
	}
}

// isAnnounced reports whether the command that approves id has been printed.
func (a *App) isAnnounced(id string) (found bool) {
	if a.announced != nil {
		_, found = a.announced.Load(id)
	}
	return found
}
