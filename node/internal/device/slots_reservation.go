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

// ErrSlotReservation: no key can be made here, because the reservation of its slots cannot be written to
// disk. Nothing was changed.
var ErrSlotReservation = errors.New("node: slots of the device cannot be reserved")

// slotReservation are the slots in which this node makes keys: JSON, in the file "slots". A run is in
// the file before one of its slots is used, so an object in any other slot was certainly not made
// by this node.
type slotReservation struct {
	Format int    `json:"format"` // 1
	Serial string `json:"serial"` // of the device
	// Runs are first and last slot of each run, ascending.
	Runs [][2]hsm.Slot `json:"runs"`
}

func (r slotReservation) contains(slot hsm.Slot) bool {
	return slices.ContainsFunc(r.Runs, func(run [2]hsm.Slot) bool { return run[0] <= slot && slot <= run[1] })
}

// lastSlot is the highest slot of all runs.
func (r slotReservation) lastSlot() hsm.Slot {
	if len(r.Runs) == 0 {
		return 0
	}
	return r.Runs[len(r.Runs)-1][1]
}

func (r slotReservation) canGrow(count int) bool { return int(r.lastSlot()) < count }

// addRange appends the slots of a range that are not occupied.
func (r *slotReservation) addRange(from, to hsm.Slot, occupied func(hsm.Slot) bool) {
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

func (r slotReservation) clone() slotReservation {
	r.Runs = append([][2]hsm.Slot(nil), r.Runs...)
	return r
}

// readReservation reads the runs of a device. A damaged file, or the file of another device, reserves no
// slots. Then every object in the device that has no key in the state is kept aside, and none is
// deleted.
func readReservation(f datadir.Files, serial string) (runs slotReservation, damage, err error) {
	empty := slotReservation{Format: 1, Serial: serial}
	content, err := f.Read(slotsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return empty, nil, nil
	}
	if err != nil {
		return empty, nil, fmt.Errorf("node: slots: %w", err)
	}
	runs, damage = parseReservation(content)
	if damage != nil || runs.Serial != serial {
		return empty, damage, nil
	}
	return runs, nil, nil
}

// ReservationFileErr returns what was wrong with the file when this process read it, or nil.
func (s *SlotTable) ReservationFileErr() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.fileErr
}

// recordFileErrLocked records and logs the first damage. With mu held.
func (s *SlotTable) recordFileErrLocked(err error) {
	if err == nil || s.fileErr != nil {
		return
	}
	s.fileErr = fmt.Errorf("%w: the node does not know which slots of the device it has used, "+
		"so every object in the device without a key in the state is kept aside (nodectl device aside); no key is lost, and the file is written again", err)
	s.device.node.Logger().Error("device: slots", "reason", s.fileErr)
}

func parseReservation(content []byte) (slotReservation, error) {
	var runs slotReservation
	if err := json.Unmarshal(content, &runs); err != nil {
		return slotReservation{}, fmt.Errorf("node: the file %q is damaged: %w", slotsFile, err)
	}
	if runs.Format != 1 {
		return slotReservation{}, fmt.Errorf("node: the file %q is of format %d, want 1", slotsFile, runs.Format)
	}
	var before hsm.Slot
	for _, run := range runs.Runs {
		if run[0] <= before || run[1] < run[0] {
			return slotReservation{}, fmt.Errorf("node: the file %q is damaged: its runs are not in order", slotsFile)
		}
		before = run[1]
	}
	return runs, nil
}

// reserveMore reserves one more run of slots, and writes it to the file first.
func (s *SlotTable) reserveMore(ctx context.Context) error {
	if err := s.reserveLock.Take(ctx); err != nil {
		return err
	}
	defer s.reserveLock.Give()
	s.mu.Lock()
	if !s.valid || len(s.free) > 0 || !s.reserved.canGrow(s.capacity) {
		s.mu.Unlock()
		return nil
	}
	from, life := s.reserved.lastSlot()+1, s.invalidatedSeq
	next, to := s.reserved.clone(), hsm.Slot(s.capacity)
	// Occupied slots are skipped. The run ends when it has enough others.
	fresh, run := 0, max(minReservedSlots, s.capacity/reservationDivisor)
	for slot := from; slot <= to; slot++ {
		if s.isEmptyLocked(slot) {
			if fresh++; fresh == run {
				to = slot
			}
		}
	}
	occupied := func(slot hsm.Slot) bool { return !s.isEmptyLocked(slot) }
	if fresh == 0 {
		s.capacity = int(s.reserved.lastSlot()) // all the rest is occupied
		s.mu.Unlock()
		return nil
	}
	next.addRange(from, to, occupied)
	s.mu.Unlock()
	content, err := json.Marshal(next)
	if err != nil {
		return err
	}
	if err := s.device.node.Files().Write(slotsFile, append(content, '\n')); err != nil {
		return fmt.Errorf("%w: %w", ErrSlotReservation, err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.invalidatedSeq != life || !s.valid {
		return nil
	}
	s.reserved = next
	for slot := to; slot >= from; slot-- {
		if s.isEmptyLocked(slot) && next.contains(slot) {
			s.free = append(s.free, slot)
		}
	}
	s.wakeWaitersLocked()
	return nil
}
