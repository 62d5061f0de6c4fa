package device

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

const slotsFile = "slots"

// ErrSlots: no key can be made here, because the reservation of its slots cannot be written to
// disk. Nothing was changed.
var ErrSlots = errors.New("node: slots of the device cannot be reserved")

// slotRuns are the slots in which this node makes keys: JSON, in the file "slots". A run is in
// the file before one of its slots is used, so an object in any other slot was certainly not made
// by this node.
type slotRuns struct {
	Format int    `json:"format"` // 1
	Serial string `json:"serial"` // of the device
	// Runs are first and last slot of each run, ascending.
	Runs [][2]hsm.Slot `json:"runs"`
}

func (r slotRuns) holds(slot hsm.Slot) bool {
	return slices.ContainsFunc(r.Runs, func(run [2]hsm.Slot) bool { return run[0] <= slot && slot <= run[1] })
}

// last is the highest slot of all runs.
func (r slotRuns) last() hsm.Slot {
	if len(r.Runs) == 0 {
		return 0
	}
	return r.Runs[len(r.Runs)-1][1]
}

func (r slotRuns) hasSpace(count int) bool { return int(r.last()) < count }

// add appends the slots of a range that are not occupied.
func (r *slotRuns) add(from, to hsm.Slot, occupied func(hsm.Slot) bool) {
	for slot := from; slot <= to; slot++ {
		switch last := len(r.Runs) - 1; {
		case occupied(slot):
		case last >= 0 && r.Runs[last][1] == slot-1:
			r.Runs[last][1] = slot
		default:
			r.Runs = append(r.Runs, [2]hsm.Slot{slot, slot})
		}
	}
}

func (r slotRuns) clone() slotRuns {
	r.Runs = append([][2]hsm.Slot(nil), r.Runs...)
	return r
}

// readRuns reads the runs of a device. A damaged file, or the file of another device, reserves no
// slots. Then every object in the device that has no key in the state is kept aside, and none is
// deleted.
func readRuns(f datadir.Files, serial string) (runs slotRuns, damage, err error) {
	empty := slotRuns{Format: 1, Serial: serial}
	content, err := f.Read(slotsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return empty, nil, nil
	}
	if err != nil {
		return empty, nil, fmt.Errorf("node: slots: %w", err)
	}
	runs, damage = parseRuns(content)
	if damage != nil || runs.Serial != serial {
		return empty, damage, nil
	}
	return runs, nil, nil
}

// Damage returns what was wrong with the file when this process read it, or nil.
func (s *Slots) Damage() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.damaged
}

// foundDamaged records and logs the first damage. With mu held.
func (s *Slots) foundDamaged(err error) {
	if err == nil || s.damaged != nil {
		return
	}
	s.damaged = fmt.Errorf("%w: the node does not know which slots of the device it has used, "+
		"so every object in the device without a key in the state is kept aside (nodectl device aside); no key is lost, and the file is written again", err)
	s.device.node.Logger().Error("device: slots", "reason", s.damaged)
}

func parseRuns(content []byte) (slotRuns, error) {
	var runs slotRuns
	if err := json.Unmarshal(content, &runs); err != nil {
		return slotRuns{}, fmt.Errorf("node: the file %q is damaged: %w", slotsFile, err)
	}
	if runs.Format != 1 {
		return slotRuns{}, fmt.Errorf("node: the file %q is of format %d, want 1", slotsFile, runs.Format)
	}
	var before hsm.Slot
	for _, run := range runs.Runs {
		if run[0] <= before || run[1] < run[0] {
			return slotRuns{}, fmt.Errorf("node: the file %q is damaged: its runs are not in order", slotsFile)
		}
		before = run[1]
	}
	return runs, nil
}

// reserve reserves one more run of slots, and writes it to the file first.
func (s *Slots) reserve(ctx context.Context) error {
	if err := s.reserving.Take(ctx); err != nil {
		return err
	}
	defer s.reserving.Give()
	s.mu.Lock()
	if !s.isOpen || len(s.free) > 0 || !s.runs.hasSpace(s.count) {
		s.mu.Unlock()
		return nil
	}
	from, life := s.runs.last()+1, s.life
	next, to := s.runs.clone(), hsm.Slot(s.count)
	// Occupied slots are skipped. The run ends when it has enough others.
	fresh, run := 0, max(slotRun, s.count/slotShare)
	for slot := from; slot <= to; slot++ {
		if s.isEmpty(slot) {
			if fresh++; fresh == run {
				to = slot
			}
		}
	}
	occupied := func(slot hsm.Slot) bool { return !s.isEmpty(slot) }
	if fresh == 0 {
		s.count = int(s.runs.last()) // all the rest is occupied
		s.mu.Unlock()
		return nil
	}
	next.add(from, to, occupied)
	s.mu.Unlock()
	content, err := json.Marshal(next)
	if err != nil {
		return err
	}
	if err := s.device.node.Files().Write(slotsFile, append(content, '\n')); err != nil {
		return fmt.Errorf("%w: %w", ErrSlots, err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.life != life || !s.isOpen {
		return nil
	}
	s.runs = next
	for slot := to; slot >= from; slot-- {
		if s.isEmpty(slot) && next.holds(slot) {
			s.free = append(s.free, slot)
		}
	}
	s.wake()
	return nil
}
