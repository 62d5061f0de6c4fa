package soft

import (
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// load replays the log to rebuild the state and the key indexes. It does not retain the private keys,
// which are read again on demand. It needs no lock, because the Device is not shared yet.
func (d *Device) load() error {
	first := true
	err := d.log.replay(func(at location, record []byte) error {
		// The first record must be a state record, which sets d.serial.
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

// setStateLocked makes s the in-memory state. If the DKEK has changed, it wipes the old DKEK and wrapping
// keys. It derives new wrapping keys once the DKEK is complete.
func (d *Device) setStateLocked(s state) error {
	if s.dkek == d.state.dkek && d.wrappingKeys != nil {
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
