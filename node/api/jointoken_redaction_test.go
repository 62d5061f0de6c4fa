package api_test

import (
	"encoding/json"
	"fmt"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestJoinTokenValueHidesSecret(t *testing.T) {
	token := api.JoinToken{Secret: [32]byte{42}}
	for _, value := range []any{token, &token} {
		if got := fmt.Sprintf("%+v", value); got != "[join token]" {
			t.Errorf("%T prints as %s", value, got)
		}
		if got, err := json.Marshal(value); err == nil {
			t.Errorf("%T is encoded as %s", value, got)
		}
	}
}
