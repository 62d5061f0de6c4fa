package simulation_test

import (
	"bytes"
	"encoding/json"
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

// protectsKey reports whether a route changes a key even while a required sink fails.
func protectsKey(route string) bool {
	return recordOf[route] == "key.disable" || recordOf[route] == "key.undelete"
}

// A sink is the required audit sink of a node, a file. The zero value is none.
type sink struct {
	folder   string
	broken   bool
	repaired time.Time
	read     int // bytes of the file
	records  []record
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

// mayFail reports whether the node may take the sink as failing. audit.md: the node "retries at least every 2 seconds".
func (s *sink) mayFail() bool { return s.broken || time.Since(s.repaired) <= 2*time.Second }

// requireRecord checks that the sink has the record of a result that a caller has just got.
func (s *sink) requireRecord(c caller, route string, answer any, since time.Time) {
	action := recordOf[route]
	if s.folder == "" || action == "" {
		return
	}
	if key, ok := answer.(*api.Key); ok && key.AuditPending && protectsKey(route) && s.mayFail() { // the record follows
		return
	}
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
	recorded.require(slices.ContainsFunc(s.records, func(r record) bool {
		return r.Action == action && (r.Outcome == "" || r.Outcome == "ok") && !r.At.Before(since.Truncate(time.Millisecond))
	}), "%v has the result of %s, and the sink has no record of it since %v; its last ones are %v", c, route, since.UTC(), s.records[max(0, len(s.records)-4):])
}

// protectWithoutSinks takes further protective steps while all sinks fail, and nothing else does. Unlike ask, it
// accepts no "try again". audit.md: "operators can still take protective steps".
func (w *world) protectWithoutSinks(c caller) {
	for _, v := range those(w.inState(api.VersionPending), func(v *version) bool { return !v.mayBeGone(w.now()) }) {
		var key api.Key
		err := w.once(c, [16]byte{}, api.KeyUndelete, api.KeyRequest{Key: v.String()}, &key)
		keysStay.require(err == nil && key.AuditPending, "%v is not undeleted with its record pending: %v", v, err)
		v.state = v.before
	}
	if c.at.View().CommandVersion() >= fsm.MinCommandVersion(fsm.KindClientLimit) {
		var app api.Client
		limit := api.ClientLimitRequest{Client: "app", Limit: api.Limit{Keys: "unused", Count: 1, PerSeconds: 1}}
		err := w.once(c, [16]byte{}, api.ClientLimit, limit, &app)
		operatorsDo.require(err == nil && app.AuditPending, "app is not limited with the record pending: %v", err)
		err = w.once(c, [16]byte{}, api.ClientUnlimit, api.ClientUnlimitRequest{Client: "app", Keys: "unused"}, nil)
		recorded.require(err != nil, "a limit is lifted without a record")
	}
}

// canRequireAudit reports whether the policy can require auditing: every member must respond and have a required sink.
func (w *world) canRequireAudit() bool {
	return w.sinks && w.version >= fsm.RequireAuditSince && !w.faulty &&
		w.newestView().Count(fsm.TableMembers) == len(w.running())
}

// must is for errors of the simulation itself.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
