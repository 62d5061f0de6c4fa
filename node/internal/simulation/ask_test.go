package simulation_test

import (
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// patience is how long something may take when there is no fault.
const patience = 3 * time.Minute

// A caller is a person who asks one node.
type caller struct {
	*person
	at *member
}

func (c caller) String() string { return fmt.Sprintf("%s at %v", c.Name, c.at) }

// somewhere lets a person ask any running node.
func (w *world) somewhere(p *person) caller { return caller{p, pick(w, servingOf(p, w.running()))} }

// servingOf returns those members that have a port for a person.
func servingOf(p *person, members []*member) []*member {
	return those(members, func(m *member) bool { return m.hasPort() || !slices.Contains(bearers, p) })
}

func (w *world) operator() caller { return w.somewhere(pick(w, w.cluster.Operators)) }

// user is an operator, or the client app if the cluster has it.
func (w *world) user() caller {
	if w.oneIn(2) && w.clients["app"] != nil {
		return w.somewhere(w.people["app"])
	}
	return w.operator()
}

// connect returns a person's client of these members, which must run.
func (w *world) connect(p *person, to ...*member) *client.Client {
	config := client.Config{Key: p.Key, Dial: w.cluster.Network.Host("127.0.1.1").Dial}
	for _, m := range to {
		config.Addresses, config.Members = append(config.Addresses, m.Addr()), append(config.Members, m.Fingerprint().String())
	}
	c, err := client.New(config)
	allEnds.require(err == nil, "client: %v", err)
	return c
}

// once sends a request once. A request with the same ID is the same request.
func (w *world) once(c caller, id [16]byte, route string, request, answer any) error {
	if slices.Contains(bearers, c.person) {
		return w.onceAtPort(c, route, request, answer)
	}
	if w.connections[c] == nil {
		w.connections[c] = w.connect(c.person, c.at)
	}
	_, err := w.connections[c].Do(client.WithRequestID(w.ctx(), id), route, request, answer)
	return err
}

// ask sends the request of a caller with rights, and returns nil after success, or a refusal that
// has one of the expected codes. Any other refusal is a failure.
//
// If the node says "try again" during a fault, the step ends. If the outcome of a change is unknown,
// the faults are repaired and the request is repeated, as the manual says. So the model is exact.
func (w *world) ask(c caller, route string, request, answer any, expected ...api.Code) *api.Error {
	c.at = w.nodeFor(c, request)
	var id [16]byte
	rand.Read(id[:])
	time.Sleep(2 * time.Millisecond) // its records have another time than those of the request before
	began, mayBeDone := w.now(), false
	if clockError := time.Duration(c.at.clockError.Load()); clockError < 0 {
		began = began.Add(clockError) // after a boot with stale clocks, the audit records have stale times
	}
	if changes(route) {
		w.settled = false
	}
	repeated := route == api.CeremonyApprove && w.hasApproved(request.(api.CeremonySignRequest)) // it has no new result
	if route == api.CeremonyApprove && answer == nil && w.oneIn(2) {
		var done bool
		if done, mayBeDone = w.reviewAndApprove(c, id, request.(api.CeremonySignRequest).ID); done {
			return nil
		}
	}
	protective := w.isProtective(route, request)
	if answer == nil && protective { // the response reports whether the audit record is pending
		answer = new(api.Key)
		if route == api.CeremonyApprove {
			answer = new(api.Ceremony)
		}
	}
	for end := time.Now().Add(patience); ; time.Sleep(time.Second) {
		mayAuditLate := protective && c.at.sink.mayFail()
		err := w.once(c, id, route, request, answer)
		if err == nil {
			switch {
			case repeated || recordOf[route] == "" || !c.at.hasRequiredSink():
			case reportsAuditPending(answer):
				recorded.require(mayAuditLate, "%v, %s: the audit record is pending without a cause", c, route)
				w.expectLateRecord(c, route, began)
			default:
				c.at.sink.requireRecord(c, route, began)
			}
			return nil
		}
		unknown := errors.As(err, new(*client.OutcomeUnknownError))
		if mayBeDone && !unknown && strings.Contains(err.Error(), "aborted and created no key") { // the node gave its key up meanwhile
			rand.Read(id[:])
			mayBeDone = false
			continue
		}
		if refusal := (*api.Error)(nil); !unknown && errors.As(err, &refusal) && !w.meansTryAgain(refusal) {
			rights.require(slices.Contains(expected, refusal.Code), "%v, %s: %s: %v", c, route, refusal.Code, err)
			w.say("  refused: %s", refusal.Code)
			return refusal
		}
		mayBeDone = mayBeDone || unknown
		if !w.insisting && w.waitsForRekey(route, err) {
			w.say("  try again after the rekey")
			need(mayBeDone || w.oneIn(3) || route != api.KeyCreate && route != api.KeyRotate)
			w.refillAll()
			w.settled = w.settled && !changes(route)
		}
		if w.faulty && !w.insisting {
			if !mayBeDone {
				w.say("  try again: %.100v", err)
				need(false)
			}
			w.say("  %.100v", err)
			w.repair()
			end = time.Now().Add(patience)
		}
		allEnds.require(time.Now().Before(end), "%v, %s: after %v still: %v", c, route, patience, err)
	}
}

// meansTryAgain reports whether a refusal is about a node, and not about the request.
func (w *world) meansTryAgain(refusal *api.Error) bool {
	switch refusal.Code {
	case api.CodeNoQuorum, api.CodeStale, api.CodeUnavailable, api.CodeTimeout:
		return true
	case api.CodeNoDKEK, api.CodeDevice: // errors.md: "the device failed or is gone"
		return slices.ContainsFunc(w.members, func(m *member) bool { return m.blank || m.pulled })
	}
	return false
}

func changes(route string) bool {
	return slices.ContainsFunc(api.Routes(), func(r api.Route) bool { return r.Name == route && r.Changes })
}

// eventually waits until a condition holds. The condition returns "", or what is still missing.
func (p property) eventually(missing func() string) {
	for end, pause := time.Now().Add(patience), 100*time.Millisecond; ; pause = min(2*pause, 5*time.Second) {
		what := missing()
		if what == "" {
			return
		}
		p.require(time.Now().Before(end), "after %v: %s", patience, what)
		time.Sleep(pause)
	}
}

func (w *world) ceremony(id string) (c api.Ceremony) {
	w.ask(w.operator(), api.CeremonyShow, api.CeremonyQuery{ID: id}, &c)
	return c
}

// sign returns a person's approval or denial of a ceremony.
func sign(p *person, domain fsm.Domain, c api.Ceremony) api.CeremonySignRequest {
	signature, err := fsm.SignMessage(p.Key, domain, c.Open)
	allEnds.require(err == nil, "sign: %v", err)
	return api.CeremonySignRequest{ID: c.ID, Operator: p.Public().Fingerprint().String(), Signature: signature}
}

// approve lets people approve a ceremony, each at any node. Those who have approved it are skipped.
func (w *world) approve(id string, by []*person) {
	c := w.ceremony(id)
	for _, p := range w.besidesOpener(id, by) {
		if !slices.ContainsFunc(c.Approvals, func(a api.Approval) bool { return a.Name == p.Name }) {
			refusal := w.ask(w.somewhere(p), api.CeremonyApprove, sign(p, fsm.DomainApproval, c), nil, api.CodeWrongState)
			if refusal != nil && !slices.Contains(w.denied, id) {
				rights.require(w.voidedByReshare(refusal), "%s cannot approve: %v (%s)", p.Name, refusal, w.ceremony(id).Detail)
			}
			need(refusal == nil)
		}
	}
}

// enoughOperators returns as many operators as a ceremony needs.
func (w *world) enoughOperators() []*person {
	return shuffled(w, w.cluster.Operators)[:neededOperators]
}

// ended waits for the end of a ceremony.
func (w *world) ended(id string) (c api.Ceremony) {
	allEnds.eventually(func() string {
		if c = w.ceremony(id); c.EndedAt == nil {
			return fmt.Sprintf("the %s ceremony is %s: %v", c.Kind, c.State, c.Waiting)
		}
		return ""
	})
	return c
}

// hasApproved reports whether the log has an approval already. A node that is cut off may not show it.
func (w *world) hasApproved(q api.CeremonySignRequest) bool {
	view := w.newestState()
	return view != nil && slices.ContainsFunc(slices.Collect(view.OpenCeremonies()), func(c *fsm.Ceremony) bool {
		return c.ID.String() == q.ID && slices.ContainsFunc(c.Approvals, func(a fsm.Approval) bool { return a.Operator.String() == q.Operator })
	})
}
