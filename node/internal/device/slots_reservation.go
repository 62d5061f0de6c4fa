package device

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"slices"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
)

const (
	// slotsFile is the name of the reservation file in the node's data directory.
	slotsFile = "slots"

	// minReservedSlots and reservationDivisor determine how many slots are reserved at a time: the
	// device's capacity divided by reservationDivisor, but at least minReservedSlots. Reserving in
	// batches lets many new keys share one write of the reservation file.
	minReservedSlots   = 64
	reservationDivisor = 128
)

// ErrSlotReservation indicates that no slot could be allocated because the reservation file could
// not be written. The device was not changed.
var ErrSlotReservation = errors.New("node: cannot write the file that reserves slots in the device")

// A slotReservation is the set of device slots that this node has set aside for its objects. It is
// stored as JSON in the reservation file.
//
// A device can contain objects from other programs or other nodes, which this node must not delete.
// The node therefore records a slot's number in the file while the slot is still empty, before it first
// uses the slot. An unknown object in any other slot is treated as someone else's.
//
// Slots are reserved in batches, from the lowest number upwards, skipping those that are occupied.
//
// One of the cluster's keys can also be in an unreserved slot, for example after the file was lost. If
// that key is evicted, its slot may be reused without being reserved.
type slotReservation struct {
	Format int    `json:"format"` // version of the file format; must be 1
	Serial string `json:"serial"` // serial number of the device

	// Runs holds the reserved ranges as inclusive [first, last] pairs. They are in ascending order
	// and do not overlap. Slot numbers start at 1.
	Runs [][2]hsm.Slot `json:"runs"`

	// Checksum is 0 up to release 0.7.0. Without it, a damaged range could claim another program's objects.
	Checksum uint32 `json:"checksum,omitempty"`
}

func (r slotReservation) checksum() uint32 {
	return crc32.ChecksumIEEE(fmt.Append(nil, r.Serial, r.Runs))
}

// contains reports whether slot is reserved.
func (r slotReservation) contains(slot hsm.Slot) bool {
	return slices.ContainsFunc(r.Runs, func(run [2]hsm.Slot) bool { return run[0] <= slot && slot <= run[1] })
}

// lastSlot returns the highest reserved slot, or 0 if there is none.
func (r slotReservation) lastSlot() hsm.Slot {
	if len(r.Runs) == 0 {
		return 0
	}
	return r.Runs[len(r.Runs)-1][1]
}

// canGrow reports whether a device with the given number of slots has any above lastSlot.
func (r slotReservation) canGrow(capacity int) bool { return int(r.lastSlot()) < capacity }

// addRange reserves the slots in the inclusive range [from, to] that are not occupied. from must be
// greater than lastSlot.
func (r *slotReservation) addRange(from, to hsm.Slot, isOccupied func(hsm.Slot) bool) {
	for slot := from; slot <= to; slot++ {
		if isOccupied(slot) {
			continue
		}
		if last := len(r.Runs) - 1; last >= 0 && r.Runs[last][1] == slot-1 {
			r.Runs[last][1] = slot // extend the last run
		} else {
			r.Runs = append(r.Runs, [2]hsm.Slot{slot, slot})
		}
	}
}

// clone returns a deep copy of r.
func (r slotReservation) clone() slotReservation {
	r.Runs = append([][2]hsm.Slot(nil), r.Runs...)
	return r
}

// readReservation reads the reservation for the device with the given serial number. err reports a
// failure to read the file, whereas damageErr reports invalid content, which is not fatal.
//
// The reservation is empty if the file is missing, damaged or for another device. That is the safe
// default: an object without a key in the replicated state is then quarantined instead of deleted.
func readReservation(files datadir.Files, serial string) (reservation slotReservation, damageErr, err error) {
	empty := slotReservation{Format: 1, Serial: serial}
	content, err := files.Read(slotsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return empty, nil, nil
	}
	if err != nil {
		return empty, nil, fmt.Errorf("node: cannot read the device's slot reservations: %w", err)
	}
	reservation, damageErr = parseReservation(content)
	if damageErr != nil || reservation.Serial != serial {
		return empty, damageErr, nil
	}
	return reservation, nil, nil
}

// ReservationFileErr returns an error if this process has found the reservation file damaged. It
// keeps returning the error after the file has been rewritten.
func (s *SlotTable) ReservationFileErr() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.fileErr
}

// recordFileErrLocked logs damageErr and stores it for ReservationFileErr. It does nothing if
// damageErr is nil or if damage has already been recorded.
func (s *SlotTable) recordFileErrLocked(damageErr error) {
	if damageErr == nil || s.fileErr != nil {
		return
	}
	s.fileErr = fmt.Errorf("%w: the node cannot tell which slots of the device it has used, "+
		"so objects that match no key of the cluster are quarantined ; "+
		"no key is lost, and the file will be recreated automatically", damageErr)
	s.device.node.Logger().Error("device: the slot reservation file is unusable", "reason", s.fileErr)
}

// parseReservation decodes and validates the content of the reservation file.
func parseReservation(content []byte) (slotReservation, error) {
	var r slotReservation
	if err := json.Unmarshal(content, &r); err != nil {
		return slotReservation{}, fmt.Errorf("node: the file %q is damaged: %w", slotsFile, err)
	}
	if r.Format != 1 {
		return slotReservation{}, fmt.Errorf("node: the file %q has unsupported format %d, expected 1",
			slotsFile, r.Format)
	}
	if r.Checksum != 0 && r.Checksum != r.checksum() {
		return slotReservation{}, fmt.Errorf("node: the file %q is damaged: checksum mismatch", slotsFile)
	}
	var previousEnd hsm.Slot
	for _, run := range r.Runs {
		if run[0] <= previousEnd || run[1] < run[0] {
			return slotReservation{}, fmt.Errorf("node: the file %q is damaged: slot ranges are out of order",
				slotsFile)
		}
		previousEnd = run[1]
	}
	return r, nil
}

// reserveMore reserves another batch of slots and, once the file is written, adds them to s.free, the list
// from which slots are allocated.
//
// A nil error does not guarantee a free slot, so the caller must check again. For example, the rest
// of the device may be occupied, or the table may have been invalidated because the device failed or changed.
func (s *SlotTable) reserveMore(ctx context.Context) error {
	if err := s.reserveLock.Acquire(ctx); err != nil {
		return err
	}
	defer s.reserveLock.Release()

	s.mu.Lock()
	// Another call may have done the work while this one waited for reserveLock.
	if !s.valid || len(s.free) > 0 || !s.reserved.canGrow(s.capacity) {
		s.mu.Unlock()
		return nil
	}
	invalidatedSeq := s.invalidatedSeq // changes if the table is invalidated while s.mu is released
	from := s.reserved.lastSlot() + 1
	to, numEmpty := s.findBatchLocked(from)
	if numEmpty == 0 {
		// All remaining slots are occupied. Lower the capacity so that Allocate stops trying.
		s.capacity = int(s.reserved.lastSlot())
		s.mu.Unlock()
		return nil
	}
	extended := s.reserved.clone()
	extended.addRange(from, to, func(slot hsm.Slot) bool { return !s.isEmptyLocked(slot) })
	s.mu.Unlock()

	extended.Checksum = extended.checksum()
	content, err := json.Marshal(extended)
	if err != nil {
		return err
	}
	if err := s.device.node.Files().Write(slotsFile, append(content, '\n')); err != nil {
		return fmt.Errorf("%w: %w", ErrSlotReservation, err)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.invalidatedSeq != invalidatedSeq || !s.valid {
		return nil // the device may have been replaced during the write
	}
	s.reserved = extended
	// Slots are allocated from the end of s.free, so append the lowest one last.
	for slot := to; slot >= from; slot-- {
		if s.isEmptyLocked(slot) && extended.contains(slot) {
			s.free = append(s.free, slot)
		}
	}
	s.wakeWaitersLocked()
	return nil
}

// findBatchLocked returns the end of the shortest range that starts at from and contains a full batch
// of empty slots, and the number of empty slots in that range. If too few are left, the range ends
// at the device's last slot.
func (s *SlotTable) findBatchLocked(from hsm.Slot) (to hsm.Slot, numEmpty int) {
	batchSize := max(minReservedSlots, s.capacity/reservationDivisor)
	last := hsm.Slot(s.capacity)
	for slot := from; slot <= last; slot++ {
		if s.isEmptyLocked(slot) {
			numEmpty++
		}
		if numEmpty == batchSize {
			return slot, numEmpty
		}
	}
	return last, numEmpty
}
