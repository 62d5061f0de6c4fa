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

// Approval says how approvals are asked for, if the rule of a key demands them. With the zero value
// such a request opens a ceremony without a reason, and fails with [api.CodeUnapproved] until that
// is approved.
type Approval struct {
	// Reason is shown to the approvers.
	Reason string
	// Expires is how long the approvals can be given and used, a minute to 24 hours. 0 is an hour.
	Expires time.Duration
	// Wait makes a request wait until it is approved or denied, its ceremony expires, or its context
	// ends. It goes on waiting while nodes restart or have no quorum.
	Wait bool
	// Progress, if set, is called when a request begins to wait, and after each further approval.
	Progress func(api.Pending)
	// Attach says which messages of [Key.MessageSigner], and of Ed25519, the approvers can read. The zero
	// value attaches certificates and the other kinds of [api.AttachKnown].
	Attach api.Attach
}

type approvalKey struct{}

// WithApproval returns a context under which requests ask for approvals in this way, instead of
// that of Config.Approval. With [Key.WithContext] it makes a crypto.Signer that waits:
//
//	signer := key.WithContext(client.WithApproval(ctx, client.Approval{Reason: "release 1.4", Wait: true}))
func WithApproval(ctx context.Context, approval Approval) context.Context {
	return context.WithValue(ctx, approvalKey{}, &approval)
}

// ApprovalFor returns how requests under ctx ask for approvals: as [WithApproval] has set, else as Config.Approval.
func (c *Client) ApprovalFor(ctx context.Context) Approval {
	return *cmp.Or(contextApproval(ctx), &c.approval)
}

// contextApproval returns the Approval of WithApproval, or nil.
func contextApproval(ctx context.Context) *Approval {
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

// runUntilApproved is ask, which it repeats while the call waits for approvals.
func (c *Client) runUntilApproved(ctx context.Context, call *call, request, response any) (Answer, error) {
	var last api.Pending
	var expiry time.Time
	resumeTimeouts := func() {}
	defer func() { resumeTimeouts() }()
	for mayAttach := true; ; {
		answer, err := c.runRound(ctx, call, response, false)
		if err == nil {
			return answer, nil
		}
		var apiErr *api.Error
		refused := errors.As(err, &apiErr)
		if mayAttach && refused && apiErr.Pending != nil && apiErr.Pending.WantsMessage {
			mayAttach = c.attachMessage(ctx, call, request)
		}
		switch {
		case !call.approval.Wait:
			return answer, err
		case refused && apiErr.Pending != nil:
			if last.Ceremony == "" {
				resumeTimeouts = approvalwait.Begin(ctx)
			}
			pending := *apiErr.Pending
			expiry = time.Now().Add(time.Duration(pending.SecondsLeft) * time.Second)
			if call.approval.Progress != nil && ctx.Err() == nil && (pending.Ceremony != last.Ceremony || pending.Approvals != last.Approvals) {
				call.approval.Progress(pending)
			}
			last = pending
		case last.Ceremony == "", refused && !isRetryable(apiErr.Code) && apiErr.Code != api.CodeTimeout:
			return answer, err
		}
		if ctx.Err() == nil && time.Until(expiry) < 2*approvalPollInterval { // a request after the expiry would open another ceremony
			return answer, &api.Error{Code: api.CodeExpired, Hint: "ask again, with more time if the approvers need it",
				Message: fmt.Sprintf("ceremony %s expires with %d of %d approvals", last.Ceremony, last.Approvals, last.Needed)}
		}
		select {
		case <-time.After(approvalPollInterval):
		case <-ctx.Done():
			return answer, fmt.Errorf("client: %s: ceremony %s still waits for approvals: %w", call.route.Name, last.Ceremony, ctx.Err())
		}
	}
}
