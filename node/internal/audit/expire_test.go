package audit

import (
	"slices"
	"testing"
	"time"
)

func TestAFencedNodeDeletesNoOldFiles(t *testing.T) {
	state := plainRecords(6000, 4500)
	files := filed(t, state)
	files.Retention = time.Hour
	before, _ := files.Node.Files().List(auditDir)
	if err := files.Node.Fence(); err != nil {
		t.Fatal(err)
	}
	err := files.expire(state, time.UnixMilli(state.records[5999].Time).Add(2*files.Retention))
	if after, _ := files.Node.Files().List(auditDir); err != nil || len(after) == 0 || !slices.Equal(after, before) {
		t.Errorf("of %v, %v are left: %v", before, after, err)
	}
}

func TestOldFilesAreDeleted(t *testing.T) {
	state := plainRecords(6000, 4500)
	at := func(seq int) time.Time { return time.UnixMilli(state.records[seq-1].Time) }
	sink := func(p progress) *Sinks {
		return &Sinks{outlets: []*outlet{{progress: progress{Sent: 6000}}, {progress: p}}}
	}
	const keep = 24 * time.Hour
	for name, c := range map[string]struct {
		now     time.Time
		sinks   *Sinks
		damaged bool // the first file
		left    []uint64
	}{
		"a file's last record is young": {now: at(2000).Add(keep - time.Second), left: []uint64{1, 2, 3, 4}},
		"it is old":                     {now: at(2000).Add(keep), left: []uint64{2, 3, 4}},
		"the state has some":            {now: at(6000).Add(2 * keep), left: []uint64{4}},
		"a sink is behind":              {now: at(6000).Add(keep), sinks: sink(progress{Sent: 1999}), left: []uint64{1, 2, 3, 4}},
		"a sink has a gap": {
			now: at(6000).Add(keep), sinks: sink(progress{Sent: 6000, Gaps: []gap{{After: 2000, Last: 2100}}}), left: []uint64{2, 3, 4},
		},
		"damage before a young file": {now: at(1500).Add(keep), damaged: true, left: []uint64{0, 1, 2, 3, 4}},
		"damage before an old file":  {now: at(2000).Add(keep), damaged: true, left: []uint64{2, 3, 4}},
	} {
		files := filed(t, state)
		files.Retention, files.Sinks = keep, c.sinks
		if c.damaged {
			files.Node.Files().Write(segmentFile(0), []byte("damaged"))
		}
		err := files.expire(state, c.now)
		var want []string
		for _, segment := range c.left {
			want = append(want, segmentFile(segment))
		}
		if got, _ := files.Node.Files().List(auditDir); err != nil || !slices.Equal(got, want) {
			t.Errorf("%s: %v are left: %v", name, got, err)
		}
	}
}
