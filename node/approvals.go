package node

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/keys"
)

// ApprovalOptions control how a call requests approvals when a key's approval rule or dual control requires them.
type ApprovalOptions struct {
	// Reason is shown to the approvers.
	Reason string
	// Expires is how long the approvals can be given and used. The maximum is 24 hours. Zero means one hour.
	Expires time.Duration
	// Wait is how long a call waits for the approvals. After that, it returns an *api.Error with the code
	// api.CodeUnapproved. The same call succeeds once the approvals have been given.
	Wait time.Duration
	// Attach selects which messages are attached to the request for the approvers to read. It applies to
	// [Key.MessageSigner] and to keys that sign whole messages, such as Ed25519. The zero value attaches
	// certificates and the other kinds of message that api.AttachKnown lists.
	Attach api.Attach
}

// WithApproval returns a context that makes key operations, [Node.EnableKey], [Node.DeleteKey], [Node.ImportKey],
// [Node.RotateKey] and [Node.ScheduleRotation] request approvals with the given options. By default, they state no
// reason and do not wait.
// Pass the context to [Key.WithContext] to obtain a crypto.Signer that waits for approvals.
func WithApproval(ctx context.Context, options ApprovalOptions) context.Context {
	return keys.WithApproval(ctx, keys.ApprovalOptions(options))
}

// OpenKeyRule opens a ceremony that sets the approval rule of the named key, which need not exist yet. The rule
// requires the given number of approvals from the operators and approvers listed in approvers. An empty list stands
// for all current operators. Passing zero approvals removes the rule. A rule cannot require more
// approvals than the cluster's policy does.
//
// If the key already has a rule, that rule determines who approves the ceremony. Otherwise the operators approve it.
func (n *Node) OpenKeyRule(ctx context.Context, name string, approvals int, approvers []string,
	options CeremonyOptions) (*CeremonyInfo, error) {
	fillRequest, err := n.keys.Load().RuleTerms(ctx,
		keys.RuleRequest{Key: name, Approvals: approvals, Approvers: approvers})
	if err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.Open(ctx, fsm.CeremonyKeyRule, ceremony.Options(options), fillRequest))
}

// KeyPolicyEdit describes a change to a key's policy: the clients to which the key is restricted, and the number
// of devices that must hold it.
type KeyPolicyEdit = fsm.KeyPolicyEdit

// OpenKeyPolicy opens a ceremony that applies edit to the policy of the named key. The operators must approve it,
// and so must the approvers of the key's rule, if it has one. The change takes effect with the last approval.
// OpenKeyPolicy requires command version 11.
func (n *Node) OpenKeyPolicy(ctx context.Context, name string, edit KeyPolicyEdit,
	options CeremonyOptions) (*CeremonyInfo, error) {
	fillRequest, err := n.keys.Load().PolicyTerms(ctx, name, edit)
	if err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.Open(ctx, fsm.CeremonyKeyPolicy, ceremony.Options(options), fillRequest))
}

// openKeyUse opens a ceremony that requests approvals for a key operation. It is the node's [keys.CeremonyOpener].
// fillRequest adds the details of the operation to the ceremony request.
func (n *Node) openKeyUse(ctx context.Context, options keys.ApprovalOptions,
	fillRequest func(context.Context, *fsm.View, *fsm.CeremonyRequest) error) error {
	_, err := n.ceremonies.Open(ctx, fsm.CeremonyKeyUse,
		ceremony.Options{Reason: options.Reason, Expires: options.Expires}, fillRequest)
	return err
}
