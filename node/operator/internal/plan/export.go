package plan

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
)

// Export writes one version of a key, wrapped under the DKEK, into the author's folder.
type Export struct {
	Key     string `json:"key"`
	Version uint32 `json:"version"`
}

func (s *Export) Ref() string { return fmt.Sprintf("%s@%d", s.Key, s.Version) }

// FileName has "+", which no key's name has, for each slash.
func (s *Export) FileName() string { return strings.ReplaceAll(s.Ref(), "/", "+") + ".wrapped" }

func (s *Export) Describe(*Step) (Facts, error) {
	if err := fsm.ValidateKeyName(s.Key); err != nil {
		return Facts{}, err
	}
	return Facts{
		Text: "export " + s.Ref() + " to the author", Ceremony: fsm.CeremonyKeyExport, Fields: []string{"Export"},
		Final: "whoever has an exported file and the DKEK has that key, and no deletion here reaches that copy",
	}, nil
}
