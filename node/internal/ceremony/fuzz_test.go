package ceremony

import (
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/localtest"
)

func FuzzCeremonyAnswers(f *testing.F) {
	localtest.FuzzResponses(f, nil, prepareResponse{fsm.Signed{Statement: []byte{0xa0}}}, ShareResponse{[]byte{1}, []byte{2}})
}
