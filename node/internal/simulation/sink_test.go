package simulation_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// recordOf has the action in the audit record of each route's result.
var recordOf = map[string]string{
	api.KeyCreate: "key.create", api.KeyRotate: "key.rotate", api.KeyEnable: "key.enable", api.KeyDisable: "key.disable",
	api.KeyDelete: "key.delete", api.KeyUndelete: "key.undelete", api.KeyLabels: "key.labels", api.KeyFetch: "key.export",
	api.KeySign: "key.sign", api.KeyEncrypt: "key.encrypt", api.KeyDecrypt: "key.decrypt",
	api.KeyVerify: "key.verify", api.KeyDerive: "key.derive", api.KeyMAC: "key.mac",
	api.KeyDisableMarked: "key.disable", api.ClientAdd: "client.add", api.CeremonyApprove: "ceremony.approve",
	loginRoute: "client.login",
}

// isProtective reports whether a request for a route in recordOf may succeed while a required sink is failing.
func (w *world) isProtective(route string, request any) bool {
	if route == api.CeremonyApprove {
		return request.(api.CeremonySignRequest).ID == w.protectiveCeremony
	}
	return recordOf[route] == "key.disable" || recordOf[route] == "key.undelete"
}

func reportsAuditPending(response any) bool {
	switch r := response.(type) {
	case *api.Key:
		return r.AuditPending
	case *api.Ceremony:
		return r.AuditPending
	}
	return false
}

// A sink is the required audit sink of a node, a file. The zero value is none.
type sink struct {
	folder   string
	broken   bool
	repaired time.Time
	read     int // bytes of the file
	records  []record
	late     []lateRecord
}

// A lateRecord describes an audit record that a response has reported as pending.
type lateRecord struct {
	action      string
	from, until time.Time // when the request was sent, and when its response arrived
}

type record struct {
	Action, Outcome string
	At              time.Time
}

func (s *sink) open(folder string) {
	s.folder = folder
	must(os.Mkdir(folder, 0o700))
}

func (s *sink) path() string { return filepath.Join(s.folder, "audit.jsonl") }

// setBroken moves the sink's folder away, or back.
func (s *sink) setBroken(broken bool) {
	switch {
	case broken && !s.broken:
		must(os.Rename(s.folder, s.folder+"-away"))
	case !broken && s.broken:
		must(os.Rename(s.folder+"-away", s.folder))
		s.repaired = time.Now()
	}
	s.broken = broken
}

// mayFail reports whether the node may take the sink as failing. audit-records.md: the node "retries at least every 2 seconds".
func (s *sink) mayFail() bool { return s.broken || time.Since(s.repaired) <= 2*time.Second }

// readRecords returns all records that the sink has received.
func (s *sink) readRecords() []record {
	if content, err := os.ReadFile(s.path()); err == nil {
		for line := range bytes.Lines(content[s.read:]) {
			var r record
			if !bytes.HasSuffix(line, []byte("\n")) { // it is being written
				break
			}
			must(json.Unmarshal(line, &r))
			s.records, s.read = append(s.records, r), s.read+len(line)
		}
	}
	return s.records
}

func (r record) isSuccessSince(action string, since time.Time) bool {
	succeeded := r.Outcome == "" || r.Outcome == "ok"
	return r.Action == action && succeeded && !r.At.Before(since.Truncate(time.Millisecond))
}

// requireRecord checks that the sink has the record of a result that a caller has just received.
func (s *sink) requireRecord(c caller, route string, since time.Time) {
	matches := func(r record) bool { return r.isSuccessSince(recordOf[route], since) }
	found := slices.ContainsFunc(s.readRecords(), matches)
	recorded.require(found, "%v has the result of %s, and the sink has no record of it since %v; its last ones are %v",
		c, route, since.UTC(), s.records[max(0, len(s.records)-4):])
}

// expectLateRecord makes the next call of settle require the record of a request that has just succeeded.
func (w *world) expectLateRecord(c caller, route string, since time.Time) {
	w.say("  the audit record of %s is pending at %v", route, c.at)
	c.at.sink.late = append(c.at.sink.late, lateRecord{recordOf[route], since, w.now()})
}

// requireLateRecords waits until each member's sink has the records that the member has reported as pending.
func (w *world) requireLateRecords() {
	for _, m := range w.members {
		for _, late := range m.sink.late {
			matches := func(r record) bool {
				return r.isSuccessSince(late.action, late.from) && !r.At.After(late.until)
			}
			recorded.eventually(func() string {
				if slices.ContainsFunc(m.sink.readRecords(), matches) {
					return ""
				}
				return fmt.Sprintf("%v has not delivered the record of %s at %v", m, late.action, late.from.UTC())
			})
		}
		m.sink.late = nil
	}
}

// protectWithoutSinks takes further protective steps while all sinks fail, and nothing else does. Unlike ask, it
// accepts no "try again". audit-records.md: "operators can still take protective steps".
func (w *world) protectWithoutSinks(c caller) {
	for _, v := range those(w.inState(api.VersionPending), func(v *version) bool { return !v.mayBeGone(w.now()) }) {
		var key api.Key
		began := w.now()
		err := w.once(c, [16]byte{}, api.KeyUndelete, api.KeyRequest{Key: v.String()}, &key)
		keysStay.require(err == nil && key.AuditPending, "%v is not undeleted with its record pending: %v", v, err)
		w.expectLateRecord(c, api.KeyUndelete, began)
		v.state = v.before
	}
	var app api.Client
	limit := api.ClientLimitRequest{Client: "app", Limit: api.Limit{Keys: "unused", Count: 1, PerSeconds: 1}}
	err := w.once(c, [16]byte{}, api.ClientLimit, limit, &app)
	operatorsDo.require(err == nil && app.AuditPending, "app is not limited with the record pending: %v", err)
	err = w.once(c, [16]byte{}, api.ClientUnlimit, api.ClientUnlimitRequest{Client: "app", Keys: "unused"}, nil)
	recorded.require(err != nil, "a limit is lifted without a record")
}

// canRequireAudit reports whether the policy can require auditing: every member must respond and have a required sink.
func (w *world) canRequireAudit() bool {
	return w.sinks && !w.faulty &&
		w.newestView().Count(fsm.TableMembers) == len(w.running())
}

// must is for errors of the simulation itself.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
