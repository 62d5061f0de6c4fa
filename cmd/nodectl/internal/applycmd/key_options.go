package applycmd

import "github.com/keycustodian/keycustodian/fsm"

// keyOptionsEntry is api.KeyOptions with the names that a file uses.
type keyOptionsEntry struct {
	Copies int `json:"copies,omitempty"`
}

// keyOptionReaders returns the readers of the fields in keyOptionsEntry, which store their values in options.
func keyOptionReaders(options *fsm.KeyOptionsEdit) fieldReaders {
	return fieldReaders{
		"copies": func(v value) { options.Copies = new(v.number(0, fsm.MaxVoters)) },
	}
}
