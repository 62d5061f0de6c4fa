//go:build faults

package ceremony

import (
	"context"
	"errors"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// This file is compiled only with the build tag "faults". It lets end-to-end tests turn a node into a
// malicious member, in order to check that the honest members detect it.
//
// Several misbehaviours concern reports. To prove a new sharing, a node loads a threshold of the new
// shares into a device, and commits a signed report of the check value that the device computes. A
// dishonest dealing shows up as a wrong check value, or as reports that disagree.

// misbehaviourEnv is the environment variable that names a control file. The file is read at each
// opportunity to misbehave, and its entire content selects one of the following.
//
// When the node releases its share through [MethodRelease]:
//
//   - "a changed bit": it flips a bit of the encrypted share.
//   - "another epoch": it labels the share with the next epoch.
//   - "nothing": it sends an empty share.
//   - "no signature": it sends an invalid signature.
//   - "an old release": it replays the share that it sent in an earlier ceremony, signed anew.
//   - "an old release as it was": it replays that response unchanged, as an eavesdropper could.
//
// When the node is a dealer, which publishes a commitment (a hash) of each sub-share that it deals:
//
//   - "another sub-share": when a new DKEK is generated, it sends a sub-share that does not match its commitment.
//   - "an old sub-share": it replays the sub-share that it sent in an earlier ceremony, signed anew.
//   - "points of no polynomial": in a create, it commits to inconsistent sub-shares, and then reports
//     the check value that other nodes have found.
//   - "another check value": in a create, it tries to be the first to report, with an invented value.
//   - "another secret": in an ordinary reshare, it deals a random secret instead of its partial, and
//     still reports the correct check value.
//   - "another part for a person": in an escrow, it encrypts a sub-share that does not match its
//     commitment.
const misbehaviourEnv = "KEYCUSTODIAN_LIE"

// currentMisbehaviour returns the content of the control file, or "" if there is none.
func currentMisbehaviour() string {
	file := os.Getenv(misbehaviourEnv)
	if file == "" {
		return ""
	}
	content, err := os.ReadFile(file)
	if err != nil {
		return ""
	}
	return string(content)
}

// injectMisbehaviour replaces three handlers that send shares with ones that obey the control file, and
// installs a failpoint hook that does the same for the node's own steps in a ceremony.
func (m *Manager) injectMisbehaviour() {
	node := &maliciousNode{manager: m}
	local.Handle(m.node, MethodDeal, node.handleDeal)
	local.Handle(m.node, MethodRelease, node.handleRelease)
	local.Handle(m.node, MethodEscrow, node.handleEscrow)
	m.node.SetFailpointHook(m.misbehaveAtFailpoint)
}

// maliciousNode has the handlers that replace those of an honest [Manager].
type maliciousNode struct {
	manager *Manager
	cache   replayCache
}

// handleDeal serves [MethodDeal], by which a holder fetches its sub-share from a dealer.
func (n *maliciousNode) handleDeal(
	ctx context.Context, from *fsm.Member, request ShareRequest,
) (response ShareResponse, err error) {
	m := n.manager
	sealForgedSubShare := func(
		verified *approval.VerifiedCeremony, key dkek.PublicKey, transcript []byte,
	) (dkek.SealedShare, error) {
		forged, err := dkek.Deal(verified.Request.Plan, m.node.ID(), nil) // nil deals a new random secret
		if err != nil {
			return dkek.SealedShare{}, err
		}
		defer forged.Wipe()
		return forged.SealFor(from.ID, key, transcript)
	}

	misbehaviour := currentMisbehaviour()
	if misbehaviour == "another sub-share" {
		response, err = m.releaseToNode(ctx, from, request, fsm.ReleaseDeal, sealForgedSubShare)
	} else {
		response, err = m.handleDeal(ctx, from, request)
	}
	if err != nil {
		return response, err
	}
	err = m.tamperWithResponse(misbehaviour, fsm.ReleaseDeal, from, request, &response, &n.cache)
	return response, err
}

// handleRelease serves [MethodRelease], by which a recipient fetches a holder's share.
func (n *maliciousNode) handleRelease(
	ctx context.Context, from *fsm.Member, request ShareRequest,
) (ShareResponse, error) {
	response, err := n.manager.HandleRelease(ctx, from, request)
	if err != nil {
		return response, err
	}
	err = n.manager.tamperWithResponse(currentMisbehaviour(), fsm.ReleaseGather, from, request, &response, &n.cache)
	return response, err
}

// handleEscrow serves [MethodEscrow], by which a node fetches a person's sub-share from a dealer.
func (n *maliciousNode) handleEscrow(
	ctx context.Context, from *fsm.Member, request EscrowRequest,
) (ShareResponse, error) {
	response, err := n.manager.HandleEscrow(ctx, from, request)
	if err != nil || currentMisbehaviour() != "another part for a person" {
		return response, err
	}
	return n.manager.forgeEscrowResponse(from, request)
}

// misbehaveAtFailpoint is called at each failpoint, a named point in the honest code. An error ends the
// current step there. The following failpoints are used:
//
//   - "dealt": the node has generated its sub-shares, but has not yet committed their hashes.
//   - "acknowledged": the node has stored its new share, and has committed an acknowledgement.
//   - "gathered": the node has collected a threshold of shares, but has not yet loaded them into a device.
//
// Each case below has the form "MISBEHAVIOUR, FAILPOINT".
func (m *Manager) misbehaveAtFailpoint(ctx context.Context, failpoint string) error {
	switch currentMisbehaviour() + ", " + failpoint {
	case "another secret, dealt":
		return m.dealRandomSecret()
	case "points of no polynomial, dealt":
		return m.dealInconsistentShares()
	case "another check value, acknowledged":
		return m.reportInventedKCV(ctx)
	case "another secret, gathered", "points of no polynomial, gathered":
		return m.reportCopiedKCV(ctx)
	case "another check value, gathered":
		return errSkipCombine
	}
	return nil
}

// errSkipCombine interrupts the step of a malicious node before it loads the gathered shares into a
// device. The honest code would otherwise go on to find and report the true check value.
var errSkipCombine = errors.New("node: it reports what no device has found")

// replayCache stores the responses that this node has sent, as an eavesdropper could have done.
type replayCache struct {
	mu      sync.Mutex
	entries []replayEntry // oldest first
}

type replayEntry struct {
	ceremony  fsm.CeremonyID
	purpose   fsm.ReleasePurpose
	recipient dkek.NodeID
	response  ShareResponse
}

// recordAndFindPrevious stores a copy of entry. It returns the most recent response, if any, that had
// the same recipient and purpose but belonged to a different ceremony.
func (c *replayCache) recordAndFindPrevious(entry replayEntry) (previous ShareResponse, found bool) {
	entry.response = ShareResponse{
		Sealed:    slices.Clone(entry.response.Sealed),
		Signature: slices.Clone(entry.response.Signature),
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, old := range c.entries {
		if old.recipient == entry.recipient && old.purpose == entry.purpose && old.ceremony != entry.ceremony {
			previous, found = old.response, true
		}
	}
	c.entries = append(c.entries, entry)
	return previous, found
}

// tamperWithResponse records response in cache, and then modifies it as misbehaviour specifies. Except
// for "no signature" and "an old release as it was", it signs the modified response, so that the
// recipient has to detect the change by other means.
func (m *Manager) tamperWithResponse(
	misbehaviour string, purpose fsm.ReleasePurpose, from *fsm.Member, request ShareRequest,
	response *ShareResponse, cache *replayCache,
) error {
	entry := replayEntry{ceremony: request.Ceremony, purpose: purpose, recipient: from.ID, response: *response}
	previous, found := cache.recordAndFindPrevious(entry)

	// Both handleDeal and handleRelease call this function, but each misbehaviour is meant for only one of
	// them: "an old sub-share" for a dealer's sub-share, and all other cases below for a holder's share.
	targetsSubShare := misbehaviour == "an old sub-share"
	isSubShare := purpose == fsm.ReleaseDeal
	if targetsSubShare != isSubShare {
		return nil
	}

	switch misbehaviour {
	case "an old sub-share", "an old release", "an old release as it was":
		if !found {
			return errors.New("node: nothing was released before")
		}
		if misbehaviour == "an old release as it was" {
			*response = previous
			return nil
		}
		replayed, err := dkek.ParseSealedShare(previous.Sealed)
		if err != nil {
			return err
		}
		genuine, err := dkek.ParseSealedShare(response.Sealed)
		if err != nil {
			return err
		}
		// These fields are not encrypted, so an attacker can make them match the current ceremony.
		replayed.Epoch, replayed.Attempt = genuine.Epoch, genuine.Attempt
		if response.Sealed, err = replayed.Encode(); err != nil {
			return err
		}
	case "a changed bit":
		response.Sealed[len(response.Sealed)-1] ^= 1
	case "another epoch":
		sealed, err := dkek.ParseSealedShare(response.Sealed)
		if err != nil {
			return err
		}
		sealed.Epoch++
		if response.Sealed, err = sealed.Encode(); err != nil {
			return err
		}
	case "nothing":
		response.Sealed = nil
	case "no signature":
		response.Signature[0] ^= 1
		return nil
	default:
		return nil
	}
	return m.signTamperedResponse(purpose, from, request, response)
}

// signTamperedResponse replaces response.Signature with a valid signature of response.Sealed.
func (m *Manager) signTamperedResponse(
	purpose fsm.ReleasePurpose, from *fsm.Member, request ShareRequest, response *ShareResponse,
) error {
	verified, err := m.pinnedOperators.VerifyCurrentApproval(m.node.View(), request.Ceremony)
	if err != nil {
		return err
	}
	subjectHash, err := m.ReleaseSubjectHash(m.node.View(), verified, purpose)
	if err != nil {
		return err
	}
	transcript, err := verified.ReleaseTranscript(purpose, m.node.ID(), from.ID, subjectHash)
	if err != nil {
		return err
	}
	response.Signature, err = fsm.SignMessage(
		m.node.CurrentKey().Signer, fsm.DomainRelease, ReleaseMessage(transcript, response.Sealed))
	return err
}

// forgeEscrowResponse returns a correctly signed response that contains a sub-share of a random
// secret, encrypted to the requested person. It does not match this node's commitments.
func (m *Manager) forgeEscrowResponse(from *fsm.Member, request EscrowRequest) (response ShareResponse, err error) {
	verified, sharing, person, err := m.AuthoriseEscrowFile(m.node.View(), from.ID, request.Ceremony, request.Person)
	if err != nil {
		return response, err
	}
	forged, err := dkek.Deal(&sharing.Plan, m.node.ID(), secret.Random(dkek.Size))
	if err != nil {
		return response, err
	}
	defer forged.Wipe()
	if response.Sealed, err = escrow.Seal(person.Who(), request.Ceremony, forged); err != nil {
		return response, err
	}

	transcript, err := verified.EscrowTranscript(m.node.ID(), from.ID, sharing, person)
	if err != nil {
		return response, err
	}
	response.Signature, err = fsm.SignMessage(
		m.node.CurrentKey().Signer, fsm.DomainRelease, ReleaseMessage(transcript, response.Sealed))
	return response, err
}

// forEachDealing calls fn for each open ceremony of the given kind in which this node is a dealer, and
// joins the errors.
func (m *Manager) forEachDealing(
	kind fsm.CeremonyKind, fn func(row *fsm.Ceremony, request *fsm.CeremonyRequest) error,
) error {
	var errs []error
	for row := range m.node.View().OpenCeremonies() {
		request, err := fsm.ParseCeremonyRequest(row.Open)
		if err == nil && row.Kind == kind && request.Plan.DealerIndex(m.node.ID()) >= 0 {
			err = fn(row, request)
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// dealRandomSecret replaces this node's sub-shares in a reshare with those of a random secret.
func (m *Manager) dealRandomSecret() error {
	return m.forEachDealing(fsm.CeremonyReshare, func(row *fsm.Ceremony, request *fsm.CeremonyRequest) error {
		forged, err := dkek.Deal(request.Plan, m.node.ID(), secret.Random(dkek.Size))
		if err != nil {
			return err
		}
		m.replaceDealing(row, forged)
		return nil
	})
}

// dealInconsistentShares replaces this node's sub-shares in a create with new ones, of which one does
// not lie on the same Shamir polynomial as the rest. That one belongs to another holder.
func (m *Manager) dealInconsistentShares() error {
	return m.forEachDealing(fsm.CeremonyCreate, func(row *fsm.Ceremony, request *fsm.CeremonyRequest) error {
		forged, err := dkek.Deal(request.Plan, m.node.ID(), nil /* a new random secret */)
		if err != nil {
			return err
		}
		others := slices.DeleteFunc(slices.Clone(request.Plan.Holders), func(h dkek.Holder) bool {
			return h.Node == m.node.ID()
		})
		forged.CorruptSubShare(others[len(others)-1].Node)
		m.replaceDealing(row, forged)
		return nil
	})
}

// replaceDealing makes forged the sub-shares that this node deals in a ceremony.
func (m *Manager) replaceDealing(row *fsm.Ceremony, forged *dkek.SubShares) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.dealtSubShares[row.ID] = forged
}

// reportCopiedKCV reports the check value from the replicated state as if this node's device had computed
// it. For a newly generated DKEK, the state has no check value until another node has reported, and until
// then reportCopiedKCV reports nothing.
//
// If this node is a dealer in a create or reshare, the result includes errSkipCombine even after a
// successful report, so that the honest code does not continue.
func (m *Manager) reportCopiedKCV(ctx context.Context) error {
	report := func(row *fsm.Ceremony, request *fsm.CeremonyRequest) error {
		sharing, ok := m.node.View().Sharing(request.Plan.Epoch, request.Plan.Attempt)
		if !ok || sharing.KCV == (dkek.KCV{}) || HasReportFrom(row.Reports, m.node.ID()) {
			return errSkipCombine // there is no value to copy yet, or it has been reported already
		}
		err := m.proposeFalseReport(ctx, row, request, sharing.KCV)
		return errors.Join(err, errSkipCombine)
	}
	reshareErr := m.forEachDealing(fsm.CeremonyReshare, report)
	createErr := m.forEachDealing(fsm.CeremonyCreate, report)
	return errors.Join(reshareErr, createErr)
}

// reportInventedKCV reports an arbitrary check value in a create. To be the first, it polls until the
// sharing is staged (every holder has stored its share), which is when the state machine begins to accept
// reports.
func (m *Manager) reportInventedKCV(ctx context.Context) error {
	return m.forEachDealing(fsm.CeremonyCreate, func(row *fsm.Ceremony, request *fsm.CeremonyRequest) error {
		for {
			sharing, ok := m.node.View().Sharing(request.Plan.Epoch, request.Plan.Attempt)
			if ok && sharing.Status == fsm.SharingStaged {
				break
			}
			if !wait.Sleep(ctx, time.Millisecond) {
				return ctx.Err()
			}
		}
		inventedKCV := dkek.KCV{1, 2, 3}
		err := m.proposeFalseReport(ctx, row, request, inventedKCV)
		if errors.Is(err, fsm.Conflict) { // an honest node has reported the true value first
			// Fail the ceremony, as an honest node does if its device finds a different value.
			return &approval.AbortError{Detail: phrase.WrongKCVPrefix + err.Error()}
		}
		return err
	})
}

// proposeFalseReport signs and commits a report which claims that this node loaded its assigned shares
// into a scratch device and obtained kcv.
func (m *Manager) proposeFalseReport(
	ctx context.Context, row *fsm.Ceremony, request *fsm.CeremonyRequest, kcv dkek.KCV,
) error {
	sharing, _ := m.node.View().Sharing(request.Plan.Epoch, request.Plan.Attempt)
	signed, err := fsm.SignStatement(m.node.CurrentKey().Signer, fsm.DomainReport, &fsm.ReportStatement{
		Cluster:      m.node.ClusterID(),
		Ceremony:     row.ID,
		SharingHash:  sharing.Hash,
		Node:         m.node.ID(),
		Quorum:       sortedNodeIDs(assignedProofQuorum(request.Plan, m.node.ID())),
		KCV:          kcv,
		DeviceKind:   "soft",
		DeviceSerial: "none",
		Scratch:      true,
	})
	if err != nil {
		return err
	}
	_, err = m.node.ProposeAsSelf(ctx, &fsm.DeviceProof{Signed: signed})
	return err
}
