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
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// A node of this build lies on demand, for tests:
//
//	KEYCUSTODIAN_LIE=FILE
//
// names a file. While the file has the name of a lie, the node tells that lie:
//
//	a changed bit, another epoch,   as a holder, answers this instead of its share
//	nothing, no signature
//	an old release,                 as a holder, answers what it answered in an earlier ceremony:
//	an old release as it was        signed for this one, or unchanged, as an observer recorded it
//	another sub-share               as a dealer, hands out what does not match its commitments
//	an old sub-share                as a dealer, hands out one of an earlier create
//	points of no polynomial         as a dealer of a create, commits to points that are on no
//	                                polynomial, and reports the check value that others found
//	another check value             in a create, reports first, and a value that no device found
//	another secret                  as a dealer of a reshare, deals what is not its share,
//	                                and still reports the right check value
//	another part for a person       as a dealer of an escrow, encrypts what does not match its
//	                                commitments
const misbehaviourEnv = "KEYCUSTODIAN_LIE"

// currentMisbehaviour returns the lie to tell now; "" for none.
func currentMisbehaviour() string {
	file := os.Getenv(misbehaviourEnv)
	if file == "" {
		return ""
	}
	name, err := os.ReadFile(file)
	if err != nil {
		return ""
	}
	return string(name)
}

// injectMisbehaviour makes this node lie to nodes that ask for shares, and about its dealing.
func (c *Manager) injectMisbehaviour() {
	var old replayCache
	local.Handle(c.node, MethodDeal, func(ctx context.Context, from *fsm.Member, q ShareRequest) (answer ShareResponse, err error) {
		lie := currentMisbehaviour()
		if lie != "another sub-share" {
			answer, err = c.handleDeal(ctx, from, q)
		} else {
			answer, err = c.releaseToNode(ctx, from, q, fsm.ReleaseDeal, func(a *approval.VerifiedCeremony, key dkek.PublicKey, info []byte) (dkek.SealedShare, error) {
				other, err := dkek.Deal(a.Request.Plan, c.node.ID(), nil)
				if err != nil {
					return dkek.SealedShare{}, err
				}
				defer other.Wipe()
				return other.SealFor(from.ID, key, info)
			})
		}
		if err == nil {
			err = c.tamperWithResponse(lie, fsm.ReleaseDeal, from, q, &answer, &old)
		}
		return answer, err
	})
	local.Handle(c.node, MethodRelease, func(ctx context.Context, from *fsm.Member, q ShareRequest) (ShareResponse, error) {
		answer, err := c.HandleRelease(ctx, from, q)
		if err == nil {
			err = c.tamperWithResponse(currentMisbehaviour(), fsm.ReleaseGather, from, q, &answer, &old)
		}
		return answer, err
	})
	local.Handle(c.node, MethodEscrow, func(ctx context.Context, from *fsm.Member, q EscrowRequest) (ShareResponse, error) {
		answer, err := c.HandleEscrow(ctx, from, q)
		if err != nil || currentMisbehaviour() != "another part for a person" {
			return answer, err
		}
		return c.forgeEscrowResponse(from, q)
	})
	reached := func(ctx context.Context, point string) error {
		switch currentMisbehaviour() + ", " + point {
		case "another secret, dealt":
			return c.dealRandomSecret()
		case "points of no polynomial, dealt":
			return c.dealInconsistentShares()
		case "another check value, acknowledged":
			return c.reportInventedKCV(ctx)
		case "another secret, gathered", "points of no polynomial, gathered":
			return c.reportCopiedKCV(ctx)
		case "another check value, gathered":
			return errSkipCombine
		}
		return nil
	}
	c.node.SetFailpointHook(reached)
}

// errSkipCombine stops a lying node before its device shows it the true check value.
var errSkipCombine = errors.New("node: it reports what no device has found")

// replayCache are answers that were released, as an observer could have kept them.
type replayCache struct {
	mu      sync.Mutex
	entries []replayEntry
}

type replayEntry struct {
	ceremony  fsm.CeremonyID
	purpose   fsm.ReleasePurpose
	recipient dkek.NodeID
	response  ShareResponse
}

// recordAndFindPrevious keeps an answer, and returns the newest one to the same recipient in an
// earlier ceremony.
func (r *replayCache) recordAndFindPrevious(now replayEntry) (before ShareResponse, ok bool) {
	now.response = ShareResponse{slices.Clone(now.response.Sealed), slices.Clone(now.response.Signature)}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, k := range r.entries {
		if k.recipient == now.recipient && k.purpose == now.purpose && k.ceremony != now.ceremony {
			before, ok = k.response, true
		}
	}
	r.entries = append(r.entries, now)
	return before, ok
}

// tamperWithResponse changes what a holder or dealer answers, and signs that.
func (c *Manager) tamperWithResponse(lie string, purpose fsm.ReleasePurpose, from *fsm.Member, q ShareRequest, answer *ShareResponse, old *replayCache) error {
	before, ok := old.recordAndFindPrevious(replayEntry{q.Ceremony, purpose, from.ID, *answer})
	if (lie == "an old sub-share") != (purpose == fsm.ReleaseDeal) {
		return nil
	}
	switch lie {
	case "an old sub-share", "an old release", "an old release as it was":
		if !ok {
			return errors.New("node: nothing was released before")
		}
		if lie == "an old release as it was" {
			*answer = before
			return nil
		}
		s, err := dkek.ParseSealedShare(before.Sealed)
		if err != nil {
			return err
		}
		now, err := dkek.ParseSealedShare(answer.Sealed)
		if err != nil {
			return err
		}
		s.Epoch, s.Attempt = now.Epoch, now.Attempt // the fields that are not encrypted can be made to match
		if answer.Sealed, err = s.Encode(); err != nil {
			return err
		}
	case "a changed bit":
		answer.Sealed[len(answer.Sealed)-1] ^= 1
	case "another epoch":
		s, err := dkek.ParseSealedShare(answer.Sealed)
		if err != nil {
			return err
		}
		s.Epoch++
		if answer.Sealed, err = s.Encode(); err != nil {
			return err
		}
	case "nothing":
		answer.Sealed = nil
	case "no signature":
		answer.Signature[0] ^= 1
		return nil
	default:
		return nil
	}
	a, err := c.pinnedOperators.VerifyCurrentApproval(c.node.View(), q.Ceremony)
	if err != nil {
		return err
	}
	about, err := c.ReleaseSubjectHash(c.node.View(), a, purpose)
	if err != nil {
		return err
	}
	info, err := a.ReleaseTranscript(purpose, c.node.ID(), from.ID, about)
	if err != nil {
		return err
	}
	answer.Signature, err = fsm.SignMessage(c.node.CurrentKey().Signer, fsm.DomainRelease, ReleaseMessage(info, answer.Sealed))
	return err
}

// forgeEscrowResponse encrypts to a person, and signs, what this node has not committed to.
func (c *Manager) forgeEscrowResponse(from *fsm.Member, q EscrowRequest) (answer ShareResponse, err error) {
	a, sharing, person, err := c.AuthoriseEscrowFile(c.node.View(), from.ID, q.Ceremony, q.Person)
	if err != nil {
		return answer, err
	}
	other, err := dkek.Deal(&sharing.Plan, c.node.ID(), secret.Random(dkek.Size))
	if err != nil {
		return answer, err
	}
	defer other.Wipe()
	if answer.Sealed, err = escrow.Seal(person.Who(), q.Ceremony, other); err != nil {
		return answer, err
	}
	transcript, err := a.EscrowTranscript(c.node.ID(), from.ID, sharing, person)
	if err != nil {
		return answer, err
	}
	answer.Signature, err = fsm.SignMessage(c.node.CurrentKey().Signer, fsm.DomainRelease, ReleaseMessage(transcript, answer.Sealed))
	return answer, err
}

// forEachDealing calls do for each open ceremony of a kind in which this node deals.
func (c *Manager) forEachDealing(kind fsm.CeremonyKind, do func(row *fsm.Ceremony, open *fsm.CeremonyRequest) error) error {
	var errs []error
	for row := range c.node.View().OpenCeremonies() {
		open, err := fsm.ParseCeremonyRequest(row.Open)
		if err == nil && row.Kind == kind && open.Plan.DealerIndex(c.node.ID()) >= 0 {
			errs = append(errs, do(row, open))
		}
	}
	return errors.Join(errs...)
}

// dealRandomSecret deals a random secret instead of what was dealt.
func (c *Manager) dealRandomSecret() error {
	return c.forEachDealing(fsm.CeremonyReshare, func(row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
		wrong, err := dkek.Deal(open.Plan, c.node.ID(), secret.Random(dkek.Size))
		return c.replaceDealing(row, wrong, err)
	})
}

// dealInconsistentShares deals points that lie on a polynomial, except for the point of one other holder.
func (c *Manager) dealInconsistentShares() error {
	return c.forEachDealing(fsm.CeremonyCreate, func(row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
		bent, err := dkek.Deal(open.Plan, c.node.ID(), nil)
		if err != nil {
			return err
		}
		others := slices.DeleteFunc(slices.Clone(open.Plan.Holders), func(h dkek.Holder) bool { return h.Node == c.node.ID() })
		bent.CorruptSubShare(others[len(others)-1].Node)
		return c.replaceDealing(row, bent, nil)
	})
}

func (c *Manager) replaceDealing(row *fsm.Ceremony, wrong *dkek.SubShares, err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		c.dealtSubShares[row.ID] = wrong
	}
	return err
}

// reportCopiedKCV reports a check value that no device of this node has found: the known one, or
// one that another node has found.
func (c *Manager) reportCopiedKCV(ctx context.Context) error {
	report := func(row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
		sharing, ok := c.node.View().Sharing(open.Plan.Epoch, open.Plan.Attempt)
		if !ok || sharing.KCV == (dkek.KCV{}) || hasReportFrom(row.Reports, c.node.ID()) {
			return errSkipCombine
		}
		return errors.Join(c.proposeFalseReport(ctx, row, open, sharing.KCV), errSkipCombine)
	}
	return errors.Join(c.forEachDealing(fsm.CeremonyReshare, report), c.forEachDealing(fsm.CeremonyCreate, report))
}

// reportInventedKCV reports an invented check value as soon as it can.
func (c *Manager) reportInventedKCV(ctx context.Context) error {
	return c.forEachDealing(fsm.CeremonyCreate, func(row *fsm.Ceremony, open *fsm.CeremonyRequest) error {
		for {
			sharing, ok := c.node.View().Sharing(open.Plan.Epoch, open.Plan.Attempt)
			if ok && sharing.Status == fsm.SharingStaged {
				break
			}
			if !wait.Sleep(ctx, time.Millisecond) {
				return ctx.Err()
			}
		}
		err := c.proposeFalseReport(ctx, row, open, dkek.KCV{1, 2, 3})
		if errors.Is(err, fsm.Conflict) { // another node was faster
			return &approval.AbortError{Detail: wrongKCVPrefix + err.Error()}
		}
		return err
	})
}

func (c *Manager) proposeFalseReport(ctx context.Context, row *fsm.Ceremony, open *fsm.CeremonyRequest, kcv dkek.KCV) error {
	sharing, _ := c.node.View().Sharing(open.Plan.Epoch, open.Plan.Attempt)
	signed, err := fsm.SignStatement(c.node.CurrentKey().Signer, fsm.DomainReport, &fsm.ReportStatement{
		Cluster: c.node.ClusterID(), Ceremony: row.ID, SharingHash: sharing.Hash, Node: c.node.ID(), Quorum: sortedNodeIDs(assignedProofQuorum(open.Plan, c.node.ID())), KCV: kcv,
		DeviceKind: "soft", DeviceSerial: "none", Scratch: true,
	})
	if err != nil {
		return err
	}
	_, err = c.node.ProposeAsSelf(ctx, &fsm.DeviceProof{Signed: signed})
	return err
}
