package audit

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"iter"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/auditsink"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// chain is a history of which the state has forgotten the first records.
type chain struct {
	incarnation uint64
	records     []*fsm.AuditRecord
	forgotten   uint64
}

func (c chain) Cluster() (*fsm.Cluster, bool) { return &fsm.Cluster{Incarnation: c.incarnation}, true }

func (c chain) AuditHead() (uint64, dkek.Hash) {
	if len(c.records) == 0 {
		return 0, dkek.Hash{}
	}
	return uint64(len(c.records)), c.records[len(c.records)-1].Hash
}

func (c chain) Audit(from uint64) iter.Seq[*fsm.AuditRecord] {
	return slices.Values(c.records[min(max(from, c.forgotten+1)-1, uint64(len(c.records))):])
}

// with returns the chain with more records. As a real state, it keeps the last fsm.MaxAuditRecords.
func (c chain) with(count int, action string) chain {
	c.records = slices.Clip(c.records)
	for range count {
		seq, previous := c.AuditHead()
		r := &fsm.AuditRecord{Seq: seq + 1, Index: seq + 1, Time: 1e12, Action: action, Previous: previous}
		r.Hash = r.Digest()
		c.records = append(c.records, r)
	}
	c.forgotten = uint64(max(0, len(c.records)-fsm.MaxAuditRecords))
	return c
}

// store is a destination in memory.
type store struct {
	mu      sync.Mutex
	lines   [][]byte
	batches int
	down    bool
	takes   time.Duration // for a batch, whatever its context says
	perLine time.Duration // in addition
}

func (s *store) Send(_ context.Context, lines [][]byte) error {
	s.mu.Lock()
	takes := s.takes + time.Duration(len(lines))*s.perLine
	s.mu.Unlock()
	time.Sleep(takes)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.down {
		return errors.New("it is down")
	}
	s.lines, s.batches = append(s.lines, lines...), s.batches+1
	return nil
}

func (*store) Check(context.Context) error { return nil }
func (*store) Close()                      {}

func (s *store) set(down bool, takes time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.down, s.takes = down, takes
}

func (s *store) count() (lines, batches int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.lines), s.batches
}

// fixture is a node with one sink.
type fixture struct {
	*Sinks
	t        *testing.T
	store    store
	required bool
	id       string // of the sink
	files    datadir.Memory
	others   []member
	changed  wait.Signal
	stateMu  sync.Mutex
	state    chain
}

func newFixture(t *testing.T, required bool) *fixture {
	f := &fixture{t: t, required: required, id: "1", state: chain{incarnation: 1}}
	f.open()
	t.Cleanup(f.close)
	return f
}

func (f *fixture) open() {
	n := local.New(local.Config{Name: "a", Logger: slog.New(slog.DiscardHandler), Files: &f.files, Clock: time.Now})
	f.Sinks = NewSinks(n, []*auditsink.Sink{{Destination: &f.store, Name: "store", ID: f.id, Required: f.required}})
	n.SetAuditSinks(f.Sinks)
	f.start(source{changed: f.changed.Next, members: func() []member { return f.others }, isCatchingUp: func() bool { return false }, state: func() history {
		f.stateMu.Lock()
		defer f.stateMu.Unlock()
		return f.state
	}})
	synctest.Wait()
}

func (f *fixture) close() {
	f.node.Close()
	f.Close()
}

func (f *fixture) apply(state chain) {
	f.stateMu.Lock()
	f.state = state
	f.stateMu.Unlock()
	f.changed.Broadcast()
}

func (f *fixture) use() error {
	return f.RecordOperations(f.t.Context(), local.AuditedOperation{Key: "k@1", Verb: fsm.Sign})
}

// verify checks what the sink has, which must include the head of the state. It returns the problems.
func (f *fixture) verify() (problems string, duplicates int) {
	synctest.Wait()
	f.store.mu.Lock()
	defer f.store.mu.Unlock()
	var v auditlog.Verifier
	if err := v.Read("store", bytes.NewReader(bytes.Join(f.store.lines, []byte("\n")))); err != nil {
		f.t.Fatal(err)
	}
	wanted := auditlog.Expectations{FromStart: true}
	if seq, head := f.state.AuditHead(); seq > 0 {
		wanted.Heads = append(wanted.Heads, head)
	}
	r := v.Report(wanted)
	return strings.Join(r.Problems, "\n"), r.Duplicates
}

func (f *fixture) complete(mostDuplicates int) {
	f.t.Helper()
	if problems, duplicates := f.verify(); problems != "" || duplicates > mostDuplicates {
		f.t.Errorf("%d duplicates: %s", duplicates, problems)
	}
}

// Uses wait for a required sink, and share its batches.
func TestUsesWaitForARequiredSink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		f.store.set(false, time.Second)
		var uses sync.WaitGroup
		for range 100 {
			uses.Go(func() {
				began := time.Now()
				if err := f.use(); err != nil || time.Since(began) < time.Second {
					t.Errorf("after %v: %v", time.Since(began), err)
				}
			})
		}
		uses.Wait()
		if lines, batches := f.store.count(); lines != 101 || batches > 3 {
			t.Errorf("%d lines in %d batches", lines, batches)
		}
		f.complete(0)
	})
}

func TestARequiredSinkThatFails(t *testing.T) {
	for name, takes := range map[string]time.Duration{"down": 0, "hangs": time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, true)
			f.store.set(true, takes)
			began := time.Now()
			f.apply(f.state.with(1, "key create"))
			if err := f.node.AwaitAudit(t.Context()); !errors.Is(err, local.ErrAuditSink) || !errors.Is(err, replog.ErrOutcomeUnknown) {
				t.Errorf("%s: a change: %v", name, err)
			}
			if err := f.use(); !errors.Is(err, local.ErrAuditSink) || f.Err() == nil || time.Since(began) > sendTimeout {
				t.Errorf("%s: a use, after %v: %v", name, time.Since(began), err)
			}
			f.store.set(false, 0)
			virtualtime.Sleep(takes + maxRetryDelay + time.Second)
			if err := errors.Join(f.Err(), f.use(), f.AwaitChangeRecords(t.Context())); err != nil {
				t.Errorf("%s: afterwards: %v", name, err)
			}
			f.complete(1)
		})
	}
}

// Nothing waits for a best-effort sink. It gets what it missed, also after a restart, and nothing twice.
func TestABestEffortSinkCatchesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, false)
		f.apply(f.state.with(3, "key create"))
		synctest.Wait()
		f.store.set(true, 0)
		for range 2 {
			f.apply(f.state.with(600, "key create"))
			if err := errors.Join(f.use(), f.AwaitChangeRecords(t.Context()), f.Err()); err != nil {
				t.Fatal(err)
			}
			f.close()
			f.open()
		}
		f.store.set(false, 0)
		virtualtime.Sleep(maxRetryDelay)
		f.complete(0)
		if lines, _ := f.store.count(); lines != 1203+3+3+1 {
			t.Errorf("%d lines", lines)
		}
	})
}

// A sink whose address is corrected gets the uses that waited for the wrong one.
func TestACorrectedSinkGetsWhatWaited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, false)
		f.store.set(true, 0)
		if err := f.use(); err != nil {
			t.Fatal(err)
		}
		f.close()
		f.id = "2"
		f.store.set(false, 0)
		f.open()
		f.complete(0)
	})
}

// A full backlog drops the oldest uses of a best-effort sink, and none of a required one.
func TestTheBacklogIsBounded(t *testing.T) {
	for _, required := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, required)
			f.store.set(true, 0)
			f.use()
			synctest.Wait()
			f.mu.Lock()
			f.uses.backlog = append(f.uses.backlog, make([][]byte, maxBacklog-1)...)
			f.mu.Unlock()
			f.use()
			f.use()
			if s := f.States()[0]; s.Backlog != maxBacklog || s.Lost != map[bool]uint64{false: 2}[required] || s.LastError != "it is down" {
				t.Errorf("%+v", s)
			}
		})
	}
}

func TestAFileLeavesAReserve(t *testing.T) {
	for disk, full := range map[api.Disk]bool{{Size: 1 << 40, Free: 63 << 20}: true, {Size: 1 << 40, Free: 64 << 20}: false,
		{Size: 16 << 20, Free: 1 << 20}: false, {Size: 16 << 20, Free: 1 << 19}: true} {
		if err := checkReserve(&disk); (err != nil) != full {
			t.Errorf("%+v: %v", disk, err)
		}
	}
}

// holder is a member that has these records.
func holder(name string, c chain, answers *bool) member {
	c.forgotten = 0
	files := &FileStore{Node: local.New(local.Config{Files: &datadir.Memory{}})}
	return member{name, func(_ context.Context, q Range) (RecordsResponse, error) {
		if answers != nil && !*answers {
			return RecordsResponse{}, errors.New("no answer")
		}
		return RecordsResponse{files.readRange(c, q)}, nil
	}}
}

// keep writes the first segment of a chain to the node's own files.
func (f *fixture) keep(c chain) {
	var content []byte
	for _, r := range c.records[:segmentSize] {
		line, _ := json.Marshal(auditLine{RecordToWire(r), r.Previous.String()})
		content = append(append(content, line...), '\n')
	}
	f.files.Write(segmentFile(0), content)
}

// A node that was away fills the gap from its files and from members, and takes only what the chain proves.
func TestAGapIsFilled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		f.apply(f.state.with(10, "key create"))
		synctest.Wait()
		later, answers := f.state.with(fsm.MaxAuditRecords+1300, "key create"), false
		f.keep(later)
		forged := later
		forged.records = slices.Clone(later.records)
		for i, r := range forged.records[:1310] {
			changed := *r
			changed.Action = "key forged" // with the hash of the true record
			forged.records[i] = &changed
		}
		f.others = []member{holder("b", f.state.with(1300, "key other"), nil), holder("c", forged, nil),
			holder("d", chain{records: slices.Concat(make([]*fsm.AuditRecord, segmentSize), later.records[segmentSize:])}, &answers)}
		f.apply(later)
		if err := f.AwaitChangeRecords(t.Context()); err != nil {
			t.Errorf("a change waits for the gap: %v", err)
		}
		synctest.Wait()
		if s := f.States()[0]; s.Backlog != 1300 || !strings.HasPrefix(s.GapReason, "records 11 to 1310: ") || !strings.HasSuffix(s.GapReason, ": d") {
			t.Errorf("%+v", s)
		}
		f.close()
		answers = true
		f.open()
		f.complete(0)
		if s := f.States()[0]; s != (SinkState{Name: "store", Required: true}) {
			t.Errorf("%+v", s)
		}
	})
}

// Records that no member has are counted as lost. Those before them come from the node's own files.
func TestAGapThatNobodyCanFill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, false)
		later := f.state.with(1400, "key create")
		later.forgotten = 1300
		f.keep(later)
		f.others = []member{holder("b", chain{}, nil)}
		f.apply(later)
		if problems, _ := f.verify(); !strings.Contains(problems, "records 1001 to 1300 are missing") || strings.Contains(problems, "\n") {
			t.Error(problems)
		}
		if s := f.States()[0]; s.Lost != 300 || s.Backlog != 0 {
			t.Errorf("%+v", s)
		}
	})
}

// After a restore the sink gets the records whose numbers it has had before. An older state of the
// same incarnation, as after a start, makes it get nothing again.
func TestARestoreUsesNumbersAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		var backup chain
		for i := range 200 {
			if f.apply(f.state.with(1, "key create")); i == 189 {
				backup = f.state
			}
			synctest.Wait()
		}
		newest := f.state
		f.close()
		f.state = backup
		f.open()
		f.apply(newest)
		f.complete(0)

		f.close()
		f.state = backup.with(1, fsm.AuditActionRestore)
		f.state.incarnation++
		f.store.set(false, time.Second)
		f.open()
		f.apply(f.state.with(2, "key rotate"))
		if err := f.AwaitChangeRecords(t.Context()); err != nil {
			t.Fatal(err)
		}
		f.complete(40)
	})
}

func FuzzProgress(f *testing.F) {
	n := localtest.New(f)
	seed, _ := local.WireEncoder.Marshal(progressFile{Run: 1,
		Sinks: map[string]progress{"1": {Sent: 9, Checkpoints: []checkpoint{{Seq: 9}}, Gaps: []gap{{After: 1, Last: 3}}}}})
	state := chain{incarnation: 2}.with(5, "key create")
	localtest.FuzzFile(f, n, progressFileName, seed, func(t *testing.T, _ []byte) error {
		file, err := (&Sinks{node: n}).readProgress()
		for _, p := range file.Sinks {
			if current, _ := p.align(state); current && p.Sent > 5 {
				t.Errorf("%+v", p)
			}
		}
		return err
	})
}

func FuzzRecords(f *testing.F) {
	c := chain{}.with(3, "key create")
	localtest.FuzzResponses(f, func(t *testing.T, answer any) {
		for _, r := range verifiedSuffix(answer.(*RecordsResponse).Records, Range{1, 3}, c.records[2].Hash) {
			if *r != *c.records[r.Seq-1] {
				t.Errorf("%+v counts as proven", r)
			}
		}
	}, RecordsResponse{c.records})
}
