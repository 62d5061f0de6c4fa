package soft

import (
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// load reads the file into memory; private keys stay sealed in the file.
func (d *Device) load() error {
	first := true
	err := d.log.replay(func(at location, record []byte) error {
		if len(record) == 0 || first != (record[0] == kindState && d.serial == "") {
			return errRecord
		}
		first = false
		switch record[0] {
		case kindState:
			s, err := decodeState(record[1:])
			if err != nil {
				return err
			}
			d.state.dkek.Wipe()
			d.state, d.serial = s, s.serial
		case kindKey:
			return d.loadKey(at, record[1:])
		case kindDelete:
			slot, err := decodeDelete(record[1:])
			if err != nil || d.entries.Get(slot) == nil {
				return errRecord
			}
			d.removeEntryLocked(slot)
		case kindMark:
		default:
			return fmt.Errorf("record kind %d is unknown: written by a newer version", record[0])
		}
		return nil
	})
	if err != nil {
		return err
	}
	return d.setStateLocked(d.state)
}

// setStateLocked makes s the device's state. Callers hold mu.
func (d *Device) setStateLocked(s state) error {
	if s.dkek == d.state.dkek && d.wrappingKeys != nil {
		d.state = s // keep d.keys: calls under way may be wrapping with them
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
	if d.state.dkek != s.dkek {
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
		return errRecord
	}
	d.addEntryLocked(k, record, at)
	return nil
}
