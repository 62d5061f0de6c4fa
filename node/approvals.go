package node

import (
	"context"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/keys"
)

// ApprovalOptions say how approvals are asked for, if the rule of a key or dual control demands them.
type ApprovalOptions struct {
	// Reason is shown to the approvers.
	Reason string
	// Expires is how long the approvals can be given and used, 24 hours at most. 0 is an hour.
	Expires time.Duration
	// Wait is how long a call waits for the approvals. After that its error is an *api.Error with
	// the code api.CodeUnapproved, and the same call succeeds once they are given.
	Wait time.Duration
	// Attach says which messages of [Key.MessageSigner], and of Ed25519, the approvers can read. The zero
	// value attaches certificates and the other kinds of api.AttachKnown.
	Attach api.Attach
}

// WithApproval returns a context under which uses of keys, [Node.EnableKey] and [Node.DeleteKey]
// ask for approvals in this way. Without it they give no reason, and do not wait. With
// [Key.WithContext] it makes a crypto.Signer that waits.
func WithApproval(ctx context.Context, options ApprovalOptions) context.Context {
	return keys.WithApproval(ctx, keys.ApprovalOptions(options))
}

// OpenKeyRule opens the ceremony after which a key needs this many approvals of these operators and approvers,
// or with no names of all present operators. 0 approvals remove the rule. The key need not exist yet. If it
// has a rule, that says who approves the ceremony; otherwise the operators do.
func (n *Node) OpenKeyRule(ctx context.Context, name string, approvals int, approvers []string, options CeremonyOptions) (*CeremonyInfo, error) {
	terms, err := n.keys.RuleTerms(ctx, keys.RuleRequest{Key: name, Approvals: approvals, Approvers: approvers})
	if err != nil {
		return nil, err
	}
	return publicInfo(n.ceremonies.Open(ctx, fsm.CeremonyKeyRule, ceremony.Options(options), terms))
}

// KeyPolicyEdit says how the named clients or the copies of a key are to change.
type KeyPolicyEdit = fsm.KeyPolicyEdit

// OpenKeyPolicy opens the ceremony that changes the named clients or the copies of a key. The operators approve
// it, and also the approvers of the key's rule. The last approval makes the change. This takes command version 11.
func (n *Node) OpenKeyPolicy(ctx context.Context, name string, edit KeyPolicyEdit, options CeremonyOptions) (*CeremonyInfo, error) {
	terms, err := n.keys.PolicyTerms(ctx, name, edit)
	if err != nil {
		return nil, err
	}
	return publicInfo(n.ceremonies.Open(ctx, fsm.CeremonyKeyPolicy, ceremony.Options(options), terms))
}

// openKeyUse is the keys.CeremonyOpener of the node.
func (n *Node) openKeyUse(ctx context.Context, options keys.ApprovalOptions, fillRequest func(context.Context, *fsm.View, *fsm.CeremonyRequest) error) error {
	_, err := n.ceremonies.Open(ctx, fsm.CeremonyKeyUse, ceremony.Options{Reason: options.Reason, Expires: options.Expires}, fillRequest)
	return err
}
