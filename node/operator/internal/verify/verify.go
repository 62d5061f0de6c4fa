// Package verify checks what a node proposes before an operator signs it.
//
// To start a ceremony, an operator sends an API request to a node. The node writes the ceremony
// request ([fsm.CeremonyRequest]), and the operator signs its exact bytes. A malicious node could
// write something else than was requested, for example to have all shares dealt to itself. The
// functions here compare a ceremony request with the API request and with the operator's cluster
// file. Others examine the cluster's status to decide whether a device may be erased or given the
// DKEK, or a member removed.
//
// Start with [AgainstClusterFile], which applies to every kind of ceremony, and [DealingPlan], a
// typical check for particular kinds. A check that returns an error is named for what it verifies,
// as in verify.Escrow or verify.NotExpired.
//
// The package sends no requests and signs nothing. A check for a particular kind of ceremony may
// panic on another kind, so the caller must first parse the request with
// [fsm.ParseCeremonyRequest] and check its kind. The main callers are package verbs, which
// implements the operator's individual commands, and package gate, which checks each step of a signed
// plan.
package verify

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// AgainstClusterFile checks that req agrees with what the operator knows independently of the node.
// store holds the operator's cluster file. operators is the pinned operator set, that is, the
// numbered list of the cluster's operators that was verified earlier.
//
//   - req must belong to the ceremony with the given ID.
//   - It must name that operator set, and the cluster to which the set belongs.
//   - Each new holder, each recipient of shares, and each dealer of share files or of an escrow
//     must be a member in the cluster file, with the same node key. This check is skipped if store
//     has no cluster file, as can be the case when the operator connects through a node's socket.
//   - Each person in an escrow must have a well-formed name and encryption key.
func AgainstClusterFile(store *trust.Store, operators fsm.OperatorSet, id string, req *fsm.CeremonyRequest) error {
	switch {
	case req.Ceremony.String() != id:
		return fmt.Errorf("the request to be signed belongs to ceremony %s, not %.40s", req.Ceremony, id)
	case req.Cluster != operators.Cluster:
		return fmt.Errorf("the request to be signed belongs to cluster %s, not yours", req.Cluster)
	case req.Govern != operators.Ref(): // Govern is the operator set that is to approve req
		return fmt.Errorf("the ceremony's operator list (version %d) differs from the one that you trust (version %d)",
			req.Govern.Number, operators.Number)
	}

	// Collect the holders and dealers. CheckHolder compares any node's ID and key with the cluster file.
	nodes := wire.PlannedHolders(req) // the holders of the new sharing, if any
	if len(req.Files) > 0 {           // the DKEK comes from share files, which are entered at the dealers
		nodes = append(nodes, req.Plan.Dealers...)
	}
	if req.Escrow != nil {
		nodes = append(nodes, req.Escrow.Plan.Dealers...)
	}
	for _, node := range nodes {
		if err := store.CheckHolder(node); err != nil {
			return err
		}
	}

	recipients, err := trust.VerifiedRecipients(req)
	if err != nil {
		return err
	}
	for _, recipient := range recipients {
		if err := store.CheckHolder(recipient.Node); err != nil {
			return err
		}
	}

	if req.Escrow != nil {
		for _, person := range req.Escrow.Whose() { // the people who receive shares
			if err := escrow.CheckRecipient(person); err != nil {
				return err
			}
		}
	}
	return nil
}

// CeremonyNotEnded returns an error if a ceremony has completed or failed.
func CeremonyNotEnded(c api.Ceremony) error {
	if wire.HasEnded(c) {
		return cause.CeremonyHasEnded.New("ceremony %s has ended: %s", c.ID, describe.CeremonyState(c))
	}
	return nil
}

// Equal returns an error if got differs from want. name identifies the value in the message, as in
// "the threshold is 2, but 3 was expected".
func Equal[T comparable](name string, got, want T) error {
	if got != want {
		return fmt.Errorf("the %s is %v, but %v was expected", name, got, want)
	}
	return nil
}

// An ExpiryError reports that, by the local clock, a ceremony has already expired or lasts longer
// than requested. For a ceremony that was just opened, this suggests that a clock is wrong or that
// the node is malicious.
type ExpiryError struct {
	message string
	excess  time.Duration // how much longer than requested the ceremony lasts; 0 if it has expired
}

func (e *ExpiryError) Error() string { return e.message }

// NotExpired returns an [*ExpiryError] if req expired more than skew ago by the local clock. skew
// is the tolerated difference between that clock and the cluster's.
func NotExpired(req *fsm.CeremonyRequest, skew time.Duration) error {
	if overdue := time.Since(time.UnixMilli(req.Expires)); overdue > skew {
		return &ExpiryError{message: fmt.Sprintf("the ceremony expired at %s, %s ago by this machine's clock",
			words.Time(time.UnixMilli(req.Expires)), words.Duration(overdue.Round(time.Second)))}
	}
	return nil
}

// Expiry is like [NotExpired], but also returns an [*ExpiryError] if req expires more than lifetime
// plus skew from now. An approval can be used until the ceremony expires, so a node must not be
// able to extend that time.
func Expiry(req *fsm.CeremonyRequest, lifetime, skew time.Duration) error {
	remaining := time.Until(time.UnixMilli(req.Expires))
	if remaining > lifetime+skew {
		message := fmt.Sprintf("the ceremony would expire at %s, in %s by this machine's clock, but you requested %s",
			words.Time(time.UnixMilli(req.Expires)),
			words.Duration(remaining.Round(time.Second)),
			words.Duration(lifetime))
		return &ExpiryError{excess: remaining - lifetime, message: message}
	}
	return NotExpired(req, skew)
}

// Hint returns advice for the operator on how to resolve the error.
func (e *ExpiryError) Hint() string {
	hint := "correct the wrong clock, check its time synchronisation with timedatectl, and try again"
	// The operator can accept a ceremony that appears to last too long by raising the skew with --clocks-apart. Suggest
	// a value that covers the excess, rounded up to whole minutes and with a minute to spare.
	if e.excess > 0 && e.excess < fsm.MaxCeremonyTTL {
		suggestedSkew := (e.excess + time.Minute).Truncate(time.Minute) + time.Minute
		hint += fmt.Sprintf("; if you cannot, pass --clocks-apart %s to let a ceremony stay open that much longer",
			api.FormatSeconds(int64(suggestedSkew/time.Second)))
	}
	return hint
}
