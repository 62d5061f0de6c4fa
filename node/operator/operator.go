// Package operator administers a cluster from Go: it opens, reviews, approves and follows ceremonies,
// which are the operations that need the operators' signatures. It is for programs that automate what
// operators otherwise do with nodectl. Its API is stable.
//
// Start with [Dial], or [New] if you have a client. A method such as [Operator.ReplaceDevice] opens a ceremony and
// signs the caller's approval. The others call [Operator.Review], and then [Operator.Approve] or [Operator.Deny].
// [Operator.Wait] follows a ceremony to its end.
// Work of several ceremonies is a [Procedure], which [Operator.Run] carries out.
// A [Plan] lets each approver review all of such work once.
//
// No single node is trusted. Before anything is approved, the exact bytes are compared with the members and operators
// that the cluster file pins, and with the caller's own request. A ceremony that differs from the request is denied.
// Not verified: the state and progress of a ceremony, and all else in an [api.Ceremony].
//
// Escrow and share files are written and entered at a node. For that, give [New] only a Client of the node's socket.
//
// Requests name a member by its name, its ID, or a unique prefix of either. The texts of events, questions, errors and
// reviews are for people, and may change in any release.
package operator

import (
	"cmp"
	"context"
	"crypto"
	"time"

	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/internal/draft"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// DefaultClockSkew allows for a wrong time zone and some drift.
const DefaultClockSkew = time.Hour + 5*time.Minute

// Config says as whom an [Operator] acts, and what it trusts.
type Config struct {
	// Client reaches the cluster, or one node's socket. Only [Operator.ReviewRecovery],
	// [Operator.ApproveRecovery] and [Operator.RehearseRebuild] work without one.
	Client *client.Client
	// Signer is the key of an operator, or of a client with the role approver.
	Signer crypto.Signer
	// LoadSigner is called if Signer is nil, when the key is first needed.
	LoadSigner func(context.Context) (crypto.Signer, error)
	// Cluster pins the members and operators. The Operator updates it in place. Without pinned operators, no ceremony
	// can be opened or approved.
	Cluster *client.ClusterFile
	// Path is the file from which Cluster was read. New pins are saved there, and accepted members beside it. If it is
	// empty, both stay in memory, and the members that Cluster has at first count as accepted.
	Path string
	// ClockSkew is how far the cluster's clocks may differ from this machine's. A node can keep a ceremony open for
	// that much longer than was asked for. 0 is [DefaultClockSkew]; a negative value allows no difference.
	ClockSkew time.Duration
	// Notify, if set, receives events, on the goroutine of the method that causes them.
	Notify func(Event)
	// Confirm answers a question: nil agrees, and an error ends the method. If it is not set, every question is
	// refused with [ErrNotConfirmed].
	Confirm func(context.Context, Question) error
}

// Operator acts on a cluster with one person's key. It is not safe for concurrent use. Several Operators may share a
// Client and a Path, but each needs its own [Config].Cluster.
type Operator struct {
	session *session.Session
	verbs   *verbs.Verbs // with the person as approver
	engine  *engine.Engine
	drafter *draft.Drafter
}

// New returns an Operator. It sends no request.
func New(config Config) *Operator {
	user := session.User{Key: config.Signer, LoadKey: config.LoadSigner}
	if config.Notify != nil {
		user.Notify = func(kind EventKind, text string) { config.Notify(Event{Kind: kind, Text: text}) }
	}
	if config.Confirm != nil {
		user.Confirm = func(ctx context.Context, topic Topic, text string) error {
			return config.Confirm(ctx, Question{Topic: topic, Text: text})
		}
	}
	skew := max(cmp.Or(config.ClockSkew, DefaultClockSkew), 0)
	s := session.New(config.Client, config.Cluster, config.Path, skew, user)
	op := &Operator{session: s, verbs: verbs.NewInteractive(s), engine: engine.New(s)}
	op.drafter = &draft.Drafter{Engine: op.engine, Verbs: op.verbs}
	return op
}

// Dial is [New] with a client of its own, which connects at the first request. It needs a Signer, and reads Cluster
// from Path unless it is set. Call [Operator.Close] when you are done.
func Dial(config Config) (*Operator, error) {
	if config.Client != nil || config.Signer == nil {
		return nil, session.Invalidf("Dial needs a Signer and no Client")
	}
	var err error
	if config.Cluster == nil {
		if config.Cluster, err = client.ReadClusterFile(config.Path); err != nil {
			return nil, err
		}
	}
	connection := config.Cluster.Config(config.Signer)
	connection.File = config.Path
	if config.Client, err = client.New(connection); err != nil {
		return nil, err
	}
	return New(config), nil
}

// Client returns the client, for requests that need no signature.
func (op *Operator) Client() *client.Client { return cmp.Or(op.session, &session.Session{}).Client }

// Close closes the client.
func (op *Operator) Close() {
	if c := op.Client(); c != nil {
		c.Close()
	}
}
