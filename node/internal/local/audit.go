package local

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// An audit sink is a destination to which a node writes audit records of key operations and of changes
// to the replicated state. A sink can be configured as required. An audited operation is then reported
// as successful only after that sink has accepted its record, and is refused while the sink is failing.
// ([Node.mayAuditLate] lists the exceptions.) In addition, the cluster's policy can demand that every
// node has a required sink.
//
// This file enforces those rules. The sinks themselves are implemented in package audit.

// ErrAuditSink indicates that a record cannot be written to a required audit sink. It names neither
// the sink nor the cause, because any caller may see the message.
var ErrAuditSink = errors.New("node: a required audit sink does not take records: " + hints.For(cause.Undiagnosed))

// ErrSinkMissing indicates that the policy requires auditing, but this node has no required sink.
// It matches [ErrAuditSink], because the node refuses the same operations as with a failing sink.
var ErrSinkMissing error = sinkMissingError{}

type sinkMissingError struct{}

func (sinkMissingError) Error() string {
	return "node: the cluster's policy requires auditing, but this node has no required audit sink" + ": " + hints.For(cause.Undiagnosed)
}

func (sinkMissingError) Is(target error) bool { return target == ErrAuditSink }

// AuditSinks is the interface through which a [Node] uses its audit sinks. Each error that its
// methods return either matches [ErrAuditSink] or comes from the context.
type AuditSinks interface {
	// Err returns an error while a required sink is failing.
	Err() error

	// RecordOperations writes a record of each operation, and waits until every required sink has
	// accepted them. A refusal that repeats an earlier one may be counted instead of being recorded.
	RecordOperations(ctx context.Context, ops ...AuditedOperation) error

	// AwaitChangeRecords waits until every required sink has accepted the records of all changes
	// that this node has applied to its state.
	AwaitChangeRecords(ctx context.Context) error
}

// AuditedOperation describes a key operation, a login or a file download for the audit log. It
// contains neither the input nor the output of the operation.
type AuditedOperation struct {
	Caller      Caller
	ForwardedBy string    // name of the member that forwarded the operation to this node, if any
	ForwardedTo string    // name of the other member whose result this node returned, if any
	Key         string    // NAME, NAME@VERSION or "(not a name)"; empty if there is no key or it is unknown
	Verb        fsm.Verbs // the action, such as sign
	IsLogin     bool      // the operation is a login, which has no key and no verb
	Reason      string    // justification supplied by the caller
	Outcome     api.Code  // error code; empty if the operation succeeded

	FetchedFile *FetchedFile // set if the record is about a file instead of a key
	BackupIndex uint64       // if the record is about a fetched backup, the log index of its state
}

// FetchedFile describes a file with a share of the DKEK that a node returns to a caller. It is
// either an escrow file, which has a person's share, or a share file, which a node has exported.
type FetchedFile struct {
	Action   string         // "escrow.fetch" or "share.fetch"
	Owner    string         // the person or node whose share is in the file
	Ceremony fsm.CeremonyID // the ceremony that produced the file
	SHA256   [32]byte       // digest of the file
}

// Origin describes where a request came from, for its audit record. It is set for requests to the
// Transit port, which serves the Vault-compatible API, and for logins.
type Origin struct {
	Auth    string // how the client authenticated: "token" or "login"
	Source  string // the remote host of the connection, which may be a load balancer
	Subject string // for a login, the subject of its JWT
}

// originKey is the context key for an *Origin.
type originKey struct{}

// WithOrigin returns a copy of ctx that carries origin. The audit records of operations that run
// under the returned context include the origin.
func WithOrigin(ctx context.Context, origin *Origin) context.Context {
	return context.WithValue(ctx, originKey{}, origin)
}

// OriginFromContext returns the origin that [WithOrigin] stored in ctx, or the zero Origin.
func OriginFromContext(ctx context.Context) Origin {
	if origin, ok := ctx.Value(originKey{}).(*Origin); ok {
		return *origin
	}
	return Origin{}
}

// SetAuditSinks sets the node's audit sinks. It must be called at most once, before other
// goroutines use the node. The sinks cannot be passed to [New], because constructing them requires
// the node.
func (n *Node) SetAuditSinks(sinks AuditSinks) { n.auditSinks = sinks }

// CheckRequiredSink returns [ErrSinkMissing] if the policy requires auditing and this node has no
// required sink.
func (n *Node) CheckRequiredSink() error {
	if !n.config.HasRequiredSink && n.View().RequiresAudit() {
		return ErrSinkMissing
	}
	return nil
}

// IsAuditing reports whether the node has audit sinks or the policy requires auditing. If so, a key
// operation must be passed to [Node.RecordOperations] before its result is returned.
func (n *Node) IsAuditing() bool { return n.auditSinks != nil || n.View().RequiresAudit() }

// RecordOperations calls [AuditSinks.RecordOperations] if the node has sinks.
//
// It first calls [Node.CheckRequiredSink], even if the caller has checked that before the
// operation. A node that was catching up with the log may have learned only since then that
// auditing is required.
func (n *Node) RecordOperations(ctx context.Context, ops ...AuditedOperation) error {
	if err := n.CheckRequiredSink(); err != nil {
		return err
	}
	if n.auditSinks == nil {
		return nil
	}
	return n.auditSinks.RecordOperations(ctx, ops...)
}

// AuditErr returns an error while a required sink is failing or missing. The node must refuse
// audited operations during that time.
func (n *Node) AuditErr() error {
	if err := n.CheckRequiredSink(); err != nil {
		return err
	}
	if n.auditSinks == nil {
		return nil
	}
	return n.auditSinks.Err()
}

// AwaitAudit waits until every required sink has the records of the changes applied so far. It is
// called after a change has been applied locally and before it is acknowledged to the requester.
//
// An error wraps [replog.ErrOutcomeUnknown]: the change has taken effect, so it cannot be reported
// as refused, but without its record it must not be reported as successful either.
func (n *Node) AwaitAudit(ctx context.Context) error {
	if err := n.CheckRequiredSink(); err != nil {
		return replog.WrapOutcomeUnknown(err)
	}
	if n.auditSinks == nil {
		return nil
	}
	if err := n.auditSinks.AwaitChangeRecords(ctx); err != nil {
		return replog.WrapOutcomeUnknown(err)
	}
	return nil
}

// lateAuditKey is the context key for the *bool passed to [WithLateAudit].
type lateAuditKey struct{}

// WithLateAudit returns a copy of ctx under which a protective command, such as one that revokes
// permissions (see [fsm.IsProtective]), succeeds even while a required sink is failing. Otherwise
// an attacker who fills up a sink could not be locked out.
//
// After such a command, if the node is auditing, [Node.Propose] sets *pending to whether the audit
// record is still outstanding. The caller must report that in its response.
//
// If pending is nil, WithLateAudit has the opposite effect: protective commands need their record like
// any other, even if an earlier call had exempted them in ctx.
func WithLateAudit(ctx context.Context, pending *bool) context.Context {
	return context.WithValue(ctx, lateAuditKey{}, pending)
}

// proposeAudited proposes a command that must be audited. It refuses the command while a required
// sink is failing or missing, and succeeds only once every required sink has the command's record.
// [Node.mayAuditLate] defines the exceptions.
func (n *Node) proposeAudited(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	pendingOut, _ := ctx.Value(lateAuditKey{}).(*bool)
	canReportPending := pendingOut != nil
	if n.IsAuditing() && n.mayAuditLate(command, canReportPending) {
		result, recordPending, err := n.proposeWithLateAudit(ctx, command)
		if canReportPending {
			*pendingOut = recordPending
		}
		return result, err
	}

	if err := n.AuditErr(); err != nil {
		return fsm.Result{}, replog.WrapNotAppended(err)
	}
	result, err := n.proposeWithRetry(ctx, command)
	if err != nil {
		return result, err
	}
	return result, n.AwaitAudit(ctx)
}

// proposeWithLateAudit proposes a command and waits for its audit record, but succeeds even if a
// required sink does not accept the record. In that case recordPending is true.
func (n *Node) proposeWithLateAudit(ctx context.Context,
	command fsm.Command) (result fsm.Result, recordPending bool, err error) {
	result, err = n.proposeWithRetry(ctx, command)
	if err != nil {
		return result, false, err
	}
	auditErr := n.AwaitAudit(ctx)
	return result, auditErr != nil, nil
}

// mayAuditLate reports whether command may succeed before the required sinks have its record. That
// is allowed in two cases:
//
//   - The command's only purpose is to turn off the policy's audit requirement. A cluster without a
//     working sink could otherwise never turn it off.
//   - The command is protective, and the caller can report a pending record. See [WithLateAudit].
func (n *Node) mayAuditLate(command fsm.Command, canReportPending bool) bool {
	view := n.View()
	// IsProtective reads command.Time, which the leader sets only later. Use this node's clock instead.
	// command is a copy, so the proposal is not affected.
	command.Time = n.AgreedTime().UnixMilli()
	return fsm.OnlyEndsRequireAudit(view, command.Body) || (canReportPending && fsm.IsProtective(view, command))
}
