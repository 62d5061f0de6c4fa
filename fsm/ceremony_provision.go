package fsm

import "slices"

// This file checks the requests for provisions and drills. Both send the shares of an existing sharing, the
// request's Source, to a single recipient.

// prepareProvisionOrDrill checks a request that sends shares to a single recipient, and sets
// c.Holders to the holders of its source. A key import calls it too if its recipient needs shares.
func (t *txn) prepareProvisionOrDrill(req *CeremonyRequest, c *Ceremony) *Error {
	source, ok := t.Sharing(req.Source.Epoch, req.Source.Attempt)
	if !ok || !source.matchesSourceRef(req.Source) {
		return refuse(Conflict,
			"the ceremony request refers to a set of DKEK shares that this cluster does not have: request it again")
	}
	if !t.mayReceiveSharesOf(source, req) {
		return refuse(Conflict,
			"this ceremony cannot use DKEK share set %d.%d (status: %s): request it again with the current shares",
			req.Source.Epoch, req.Source.Attempt, source.Status)
	}
	// Parsing the request has ensured that there is exactly one recipient.
	for _, other := range t.listOpenCeremonies() {
		if other.Kind == req.Kind && slices.Contains(other.Recipients, c.Recipients[0]) {
			return ceremonyInProgressError(other, "this node is already due to receive DKEK shares")
		}
	}

	for _, holder := range source.Plan.Holders {
		c.Holders = append(c.Holders, holder.Node)
	}
	if req.Successor != nil {
		return t.checkSuccessor(req.Successor, source)
	}
	return nil
}

// matchesSourceRef reports whether ref identifies s. The check value of a staged sharing is not
// compared, because it may be unknown until the first device reports it.
func (s *SharingRow) matchesSourceRef(ref SharingRef) bool {
	return s.Ref() == ref || (s.Status == SharingStaged && s.Hash == ref.Hash)
}

// mayReceiveSharesOf reports whether the single recipient of req may receive shares of source.
func (t *txn) mayReceiveSharesOf(source *SharingRow, req *CeremonyRequest) bool {
	switch source.Status {
	case SharingProven:
		return true
	case SharingStaged:
		// The sharing is not current yet, but a drill can prove it.
		return req.Kind == CeremonyDrill
	case SharingFormer:
		// After a rekey, a device may need the former DKEK until the keys have been rewrapped.
		return t.RewrapDue() && req.Kind == CeremonyProvision && req.Successor == nil
	}
	return false
}
