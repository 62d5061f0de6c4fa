package fsm

import (
	"regexp"

	"github.com/keycustodian/keycustodian/internal/text/marker"
)

// A request grants its permissions in fields. One of format 1 can also grant them by markers, which are fixed
// phrases in its Reason. The format is signed, so a request keeps its meaning when the cluster's command version
// rises. Call the methods in this file, which handle both formats, instead of reading the fields.

const (
	// requestFlagsSince is the first command version in which a [CeremonyRequest] can have the fields
	// AcceptOutage and AllowCollection.
	requestFlagsSince = 12
	// PlainReasonSince is the first command version with [PlainReasonFormat], and so with the fields NotLost and Step.
	PlainReasonSince = 15
)

// MaxNotLost is the largest number of serial numbers in [CeremonyRequest.NotLost].
const MaxNotLost = 32

// A StepRef identifies a step of an operators' plan, a signed list of steps.
type StepRef struct {
	Plan   string `cbor:"1,keyasint"` // the plan's ID, as 64 hexadecimal digits in lower case
	Number int    `cbor:"2,keyasint"` // counted from 1
}

// RequestFormat returns the [CeremonyRequest.Format] for a new request.
func (v *View) RequestFormat() int {
	if v.clusterVersion() < PlainReasonSince {
		return CeremonyRequestFormat
	}
	return PlainReasonFormat
}

// markerText returns the text in which markers count: the Reason in format 1, and otherwise nothing.
func (r *CeremonyRequest) markerText() string {
	if r.Format == CeremonyRequestFormat {
		return r.Reason
	}
	return ""
}

// AcceptsOutage reports whether r allows keys to become temporarily unavailable during a rekey.
// A rekey erases each device in order to load the new DKEK, which causes an outage if that device is
// the last one that serves a key. The marker is "[outage accepted]".
func (r *CeremonyRequest) AcceptsOutage() bool {
	return r.AcceptOutage || marker.HasOutage(r.markerText())
}

// AllowsCollection reports whether the operators who requested or approved an escrow may collect its
// files, that is, download them through a node's API. Otherwise the files stay on the nodes' hosts.
//
// The marker is "[plan ID step N]". It shows that the escrow is one step of a plan. In format 1 this implies
// collection, because the program with which an operator runs a plan downloads the files itself.
func (r *CeremonyRequest) AllowsCollection() bool {
	return r.AllowCollection || (r.Kind == CeremonyEscrow && marker.HasStep(r.markerText()))
}

// NotLostSerials returns the serial numbers of the devices that may receive the DKEK although they are recorded as
// lost. The marker is "[device SERIAL is not lost]".
//
// No operator signs the request of a reshare that inherits the approvals of a provision. Its markers therefore do not
// count, and it is malformed if it has NotLost.
func (r *CeremonyRequest) NotLostSerials() []string {
	if r.Cites != nil {
		return r.NotLost
	}
	return append(marker.NotLostSerials(r.markerText()), r.NotLost...)
}

// PlanStep returns the step of a plan for which r was opened, or the zero value. The marker is "[plan ID step N]",
// and yields only the first 32 digits of the plan's ID.
func (r *CeremonyRequest) PlanStep() StepRef {
	if plan, number, ok := marker.ParseStep(r.markerText()); ok {
		return StepRef{plan, number}
	}
	return r.Step
}

// hasValidFormat reports whether r.Format is known, and includes the fields that r sets.
func (r *CeremonyRequest) hasValidFormat() bool {
	if r.Format == CeremonyRequestFormat {
		return len(r.NotLost) == 0 && r.Step == StepRef{}
	}
	return r.Format == PlainReasonFormat
}

// checkNoMarkers rejects a new request of format 1 that has a marker, once the cluster uses [PlainReasonFormat]. An
// honest node proposes one only if the command version rises while it opens the ceremony.
func (t *txn) checkNoMarkers(req *CeremonyRequest) *Error {
	text := req.markerText()
	hasMarker := marker.HasOutage(text) || marker.HasStep(text) || marker.NotLostSerials(text) != nil
	if hasMarker && t.clusterVersion() >= PlainReasonSince {
		return refuse(Conflict, "the ceremony request is from before the cluster's upgrade: request the ceremony again")
	}
	return nil
}

// ValidateNotLost returns an error unless serials is valid as [CeremonyRequest.NotLost].
func ValidateNotLost(serials []string) error {
	if err := validateNotLost(serials); err != nil {
		return err
	}
	return nil
}

func validateNotLost(serials []string) *Error {
	if len(serials) > MaxNotLost {
		return refuse(BadRequest, "at most %d devices can be declared not lost", MaxNotLost)
	}
	for _, serial := range serials {
		if serial == "" {
			return refuse(BadRequest, "the serial number of a device that is not lost must not be empty")
		}
		if err := validateText("the serial number of a device that is not lost", serial, MaxShortTextLen); err != nil {
			return err
		}
	}
	return nil
}

var planIDPattern = regexp.MustCompile(`^[0-9a-f]{64}$`)

// validate accepts the zero value, and a reference that is well formed.
func (s StepRef) validate() *Error {
	if s != (StepRef{}) && (s.Number < 1 || !planIDPattern.MatchString(s.Plan)) {
		return refuse(BadRequest, "a step must specify a plan's full ID in lower case, and a number from 1")
	}
	return nil
}

const msgInvalidOutage = "malformed ceremony request: only a provision or the start of a rekey can accept an outage"

// validateAcceptOutage rejects AcceptOutage in a reshare that does not deal a new DKEK.
// [CeremonyRequest.validateFields] has already rejected it in all kinds but provision and reshare.
// Of those two, only a reshare has a dealing plan, r.Plan.
func (r *CeremonyRequest) validateAcceptOutage() *Error {
	if r.AcceptOutage && r.Plan != nil && !r.Plan.IsRekey() {
		return refuse(BadRequest, msgInvalidOutage)
	}
	return nil
}
