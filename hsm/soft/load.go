package soft

import (
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// load rebuilds the state and the key indexes by replaying the device's file, which is an append-only log
// of records. It does not retain the private keys, which are read again on demand. It needs no lock,
// because the Device is not shared yet.
func (d *Device) load() error {
	if err := d.log.replay(d.loadRecord); err != nil {
		return err
	}
	return d.setStateLocked(d.state) // derives the wrapping keys
}

// loadRecord applies one record of the log. The first record must be a state record.
func (d *Device) loadRecord(at location, record []byte) error {
	if len(record) == 0 {
		return errMalformedRecord
	}
	kind, body := record[0], record[1:]
	if at.number == 0 && kind != kindState {
		return errMalformedRecord
	}
	switch kind {
	case kindState:
		s, err := decodeState(body)
		if err != nil {
			return err
		}
		d.state.dkek.Wipe()
		d.state, d.serial = s, s.serial
	case kindKey:
		return d.loadKey(at, body)
	case kindDelete:
		slot, err := decodeDelete(body)
		if err != nil || d.entries.Get(slot) == nil {
			return errMalformedRecord
		}
		d.removeEntryLocked(slot)
	case kindMark: // records only how much of the file is durable, so there is nothing to apply
	default:
		return fmt.Errorf("record kind %d is unknown: %w", kind, errNewerFormat)
	}
	return nil
}

// setStateLocked makes s the in-memory state. If the DKEK has changed, it wipes the old DKEK and wrapping
// keys. It derives new wrapping keys once the DKEK is complete.
func (d *Device) setStateLocked(s state) error {
	dkekChanged := s.dkek != d.state.dkek // comparing pointers suffices: a new DKEK always has a new buffer
	if !dkekChanged && d.wrappingKeys != nil {
		d.state = s // retain d.wrappingKeys, which concurrent calls may be using
		return nil
	}

	var keys *keyblob.Keys
	if s.status() == hsm.Ready {
		var err error
		if keys, err = keyblob.NewKeys(s.dkek); err != nil {
			return err
		}
	}
	if d.wrappingKeys != nil {
		d.wrappingKeys.Wipe()
	}
	if dkekChanged {
		d.state.dkek.Wipe()
	}
	d.state, d.wrappingKeys = s, keys
	return nil
}

func (d *Device) loadKey(at location, record []byte) error {
	k, err := decodeKey(record)
	if err != nil {
		return err
	}
	if d.entries.Get(k.slot) != nil {
		return errMalformedRecord
	}
	d.addEntryLocked(k, record, at)
	return nil
}
