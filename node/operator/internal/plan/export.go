package plan

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// Export is the step that writes one key version, wrapped under the DKEK, to the author's directory.
type Export struct {
	Key     string `json:"key"`
	Version uint32 `json:"version"`
}

// Ref returns the key version as NAME@VERSION.
func (s *Export) Ref() string { return fmt.Sprintf("%s@%d", s.Key, s.Version) }

// FileName returns the name of the exported file. Each slash is replaced by "+", which key names cannot contain.
func (s *Export) FileName() string { return strings.ReplaceAll(s.Ref(), "/", "+") + ".wrapped" }

// Describe implements [Terms]. It validates the key's name, and warns the approvers that an export is irreversible.
func (s *Export) Describe(*Step) (Facts, error) {
	if err := fsm.ValidateKeyName(s.Key); err != nil {
		return Facts{}, err
	}
	return Facts{
		Text: "export " + s.Ref() + " to the author", Ceremony: fsm.CeremonyKeyExport,
		RequestFields: []string{"Export"},
		Irreversible:  "anyone with an exported file and the DKEK has that key, even after the cluster deletes it",
	}, nil
}
