package cli

import (
	"context"
	"errors"
	"regexp"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// A request that needs approvals is not executed immediately. The cluster opens a ceremony to collect the approvals,
// and responds with an error that describes the ceremony in an [api.Pending]. With --wait, the command waits for the
// approvers. Otherwise it fails, and the user repeats it once they have approved.

// AddWaitFlags adds the mutually exclusive flags --wait and --no-wait, and replaces c.PreRunE to validate them.
// --wait=false is equivalent to --no-wait. If neither flag is given, both variables are false.
func AddWaitFlags(c *cobra.Command, wait, noWait *bool, usage string) {
	c.Flags().BoolVar(wait, "wait", false, usage)
	c.Flags().BoolVar(noWait, "no-wait", false, "do not wait for approvals, or for a ceremony to finish")
	c.PreRunE = func(c *cobra.Command, _ []string) error {
		if *wait && *noWait {
			return UsageErrorf("--wait and --no-wait cannot be used together")
		}
		*noWait = *noWait || (c.Flags().Changed("wait") && !*wait)
		return nil
	}
}

// WithApprovalFlags adds --reason, --wait, --no-wait and --expires to a command that may need approvals, because of a
// key's approval rule or because of dual control. It also applies [App.WithApprovalProgress].
func (a *App) WithApprovalFlags(c *cobra.Command) *cobra.Command {
	f := c.Flags()
	f.StringVar(&a.Approval.Reason, "reason", "", "`TEXT` for the audit log, and for the approvers if any are needed")
	var noWait bool // not read, because these commands do not wait by default
	AddWaitFlags(c, &a.Approval.Wait, &noWait, "wait for any required approvals, and show progress")
	if f.Lookup("expires") == nil { // the command that creates a join token defines its own --expires
		SecondsVar(f, &a.Approval.Expires, "expires", 0,
			"`DURATION` within which approvals must be collected and used (default 1h, at most 24h); "+
				"it does not make the result expire")
	}
	return a.WithApprovalProgress(c)
}

// WithApprovalProgress wraps c.RunE so that it validates a.Approval, prints progress while it waits for approvals, and
// identifies the pending ceremony in its error. Call it directly for a command that fills in a.Approval itself.
func (a *App) WithApprovalProgress(c *cobra.Command) *cobra.Command {
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		if d := a.Approval.Expires; d != 0 && (d < time.Minute || d > fsm.MaxCeremonyTTL) {
			return UsageErrorf("--expires must be between 1 minute and %s", words.Duration(fsm.MaxCeremonyTTL))
		}
		if len(a.Approval.Reason) > fsm.MaxReasonLen || !utf8.ValidString(a.Approval.Reason) {
			return UsageErrorf("--reason must be valid UTF-8 of at most %d bytes", fsm.MaxReasonLen)
		}

		var mu sync.Mutex       // serialises the reports of concurrent requests
		var pending api.Pending // the latest progress report
		var reportedAt time.Time
		a.Approval.Progress = func(p api.Pending) {
			mu.Lock()
			defer mu.Unlock()
			pending, reportedAt = p, time.Now()
			a.LogPending(p)
		}
		err := run(c, args)
		interrupted := errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled)
		if interrupted && pending.Ceremony != "" {
			pending.SecondsLeft = max(0, pending.SecondsLeft-int64(time.Since(reportedAt)/time.Second))
			return &approvalPendingError{err, pending}
		}
		var apiErr *api.Error
		if errors.As(err, &apiErr) && apiErr.Pending != nil {
			return WithHint("approvers run nodectl ceremony approve "+apiErr.Pending.Ceremony+
				"; repeat this command with --wait, and it completes once they have approved", err)
		}
		return err
	}
	return c
}

// WithExpiresWarning makes c and its subcommands print a warning if they succeed with --expires but without
// --valid-for. Users may assume that --expires limits the lifetime of the result, but it only limits the approvals.
func (a *App) WithExpiresWarning(c *cobra.Command) *cobra.Command {
	c.PersistentPostRun = func(ran *cobra.Command, _ []string) {
		if ran.Flags().Changed("expires") && !ran.Flags().Changed("valid-for") {
			a.Infof("warning: --expires limits only the time for approvals: " +
				"the permission or change itself does not expire, and stays until somebody undoes it")
			if ran.Flag("valid-for") != nil {
				a.Infof("warning: to make the client expire, run nodectl client set NAME --valid-for DURATION --wait")
			}
		}
	}
	return c
}

// approvalPendingError reports that a command was interrupted or timed out while it waited for approvals.
type approvalPendingError struct {
	error
	pending api.Pending
}

func (e *approvalPendingError) Unwrap() error { return e.error }

// LogPending prints how many approvals a request has, how much time is left, and the command that approves it,
// unless that command has already been printed.
func (a *App) LogPending(p api.Pending) {
	command := "; approve with: nodectl ceremony approve " + p.Ceremony
	if a.isAnnounced(p.Ceremony) {
		command = ""
	}
	a.Infof("waiting for approvals, %d of %d, expires in %s%s",
		p.Approvals, p.Needed, words.Duration(time.Duration(p.SecondsLeft)*time.Second), command)
}

// approvalCommand matches a command that approves a ceremony or a plan by its full ID.
var approvalCommand = regexp.MustCompile(`nodectl (?:ceremony|plan) approve ([0-9a-f]{32,})`)

// shortenApproval replaces the approval commands in message with "nodectl approve", and records their IDs for
// isAnnounced.
func (a *App) shortenApproval(message string) string {
	if a.announced != nil {
		for _, match := range approvalCommand.FindAllStringSubmatch(message, -1) {
			a.announced.Store(match[1], true)
		}
	}
	return approvalCommand.ReplaceAllString(message, "nodectl approve $1")
}

// isAnnounced reports whether the command that approves id has been printed.
func (a *App) isAnnounced(id string) (found bool) {
	if a.announced != nil {
		_, found = a.announced.Load(id)
	}
	return found
}
