package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node/api"
)

// Approval configures requests for a key whose approval rule requires people to approve each operation. Such a
// request opens a ceremony, in which the cluster collects the approvals. With the zero value, the ceremony has no
// reason, and the request fails with [api.CodeUnapproved] until the ceremony is approved.
type Approval struct {
	// Reason is shown to the approvers.
	Reason string
	// Expires is how long the approvals can be given and used, from a minute to 24 hours. Zero means an hour.
	Expires time.Duration
	// Wait makes a request wait until it is approved or denied, its ceremony expires, or its context
	// is done. The wait continues while nodes restart or have no quorum.
	Wait bool
	// Progress, if set, is called when a request begins to wait, and after each further approval.
	Progress func(api.Pending)
	// Replaced, if set, is called with the last progress of a ceremony when the request begins to wait for another one.
	// Either a change has voided the ceremony and its approvals, or the request needs both ceremonies.
	Replaced func(api.Pending)
	// Attach selects the messages that the approvers can read, among those signed with [Key.MessageSigner] or
	// with Ed25519. The zero value attaches certificates and the other kinds listed at [api.AttachKnown].
	Attach api.Attach
}

type approvalKey struct{}

// WithApproval returns a context that overrides Config.Approval for the requests that use it. Combine it with
// [Key.WithContext] to get a crypto.Signer that waits for approvals:
//
//	signer := key.WithContext(client.WithApproval(ctx, client.Approval{Reason: "release 1.4", Wait: true}))
func WithApproval(ctx context.Context, approval Approval) context.Context {
	return context.WithValue(ctx, approvalKey{}, &approval)
}

// ApprovalFor returns the Approval for requests that use ctx: the one set by [WithApproval], or else Config.Approval.
func (c *Client) ApprovalFor(ctx context.Context) Approval {
	return *cmp.Or(ApprovalOf(ctx), &c.approval)
}

// ApprovalOf returns the Approval that [WithApproval] has stored in ctx, or nil.
func ApprovalOf(ctx context.Context) *Approval {
	approval, _ := ctx.Value(approvalKey{}).(*Approval)
	return approval
}

func (a *Approval) setHeaders(h http.Header) {
	if a == nil {
		return
	}
	if a.Reason != "" {
		h.Set(api.HeaderReason, url.PathEscape(a.Reason))
	}
	if a.Expires != 0 {
		h.Set(api.HeaderExpires, strconv.FormatInt(int64(a.Expires/time.Second), 10))
	}
}

// approvalPollInterval is the pause before a request that waits for approvals is sent again.
const approvalPollInterval = time.Second

// runUntilApproved sends a call with runRound, which tries one node after another. If approvals are missing and
// call.approval.Wait is set, it repeats the call until the call succeeds or fails permanently, the ceremony is about
// to expire, or ctx is done.
//
// The first request opens the ceremony. A node rejects each repetition with an [api.Pending], which describes the
// ceremony's progress, until there are enough approvals. request is the value from which call was encoded.
func (c *Client) runUntilApproved(ctx context.Context, call *call, request, response any) (Answer, error) {
	var last api.Pending // the most recent progress; zero until the wait starts
	var expiry time.Time
	resumeTimeouts := func() {}
	defer func() { resumeTimeouts() }()
	mayAttach := true // cleared if there is no message that the approvers may read
	for {
		// Each repetition counts as a first round. A second round is runRound's own retry after broken connections.
		answer, err := c.runRound(ctx, call, response, firstRound)
		if err == nil {
			return answer, nil
		}

		var apiErr *api.Error
		rejected := errors.As(err, &apiErr)
		needsApprovals := rejected && apiErr.Pending != nil
		if needsApprovals && apiErr.Pending.WantsMessage && mayAttach {
			// The node has requested the message that is being signed, so that the approvers can read it.
			mayAttach = c.attachMessage(ctx, call, request)
		}
		waitStarted := last.Ceremony != ""
		switch {
		case !call.approval.Wait:
			return answer, err
		case needsApprovals:
			if !waitStarted {
				// Approvers may need hours, so suspend the timeouts that approvalwait.WithTimeout has set on ctx.
				resumeTimeouts = approvalwait.Begin(ctx)
			}
			pending := *apiErr.Pending
			expiry = time.Now().Add(time.Duration(pending.SecondsLeft) * time.Second)
			if call.approval.Replaced != nil && waitStarted && pending.Ceremony != last.Ceremony {
				call.approval.Replaced(last)
			}
			progressed := pending.Ceremony != last.Ceremony || pending.Approvals != last.Approvals
			if call.approval.Progress != nil && ctx.Err() == nil && progressed {
				call.approval.Progress(pending)
			}
			last = pending
		case !waitStarted:
			return answer, err // transient errors are tolerated only during the wait
		case rejected && !isRetryable(apiErr.Code) && apiErr.Code != api.CodeTimeout:
			return answer, err // a permanent failure
		}

		// Give up shortly before the expiry, because a request after it would open another ceremony.
		if ctx.Err() == nil && time.Until(expiry) < 2*approvalPollInterval {
			return answer, &api.Error{Code: api.CodeExpired,
				Hint: "repeat the request, with a later expiry if the approvers need more time",
				Message: fmt.Sprintf("ceremony %s is expiring with only %d of %d approvals",
					last.Ceremony, last.Approvals, last.Needed)}
		}
		select {
		case <-time.After(approvalPollInterval):
		case <-ctx.Done():
			return answer, fmt.Errorf("client: %s: ceremony %s is still waiting for approvals: %w",
				call.route.Name, last.Ceremony, ctx.Err())
		}
	}
}
