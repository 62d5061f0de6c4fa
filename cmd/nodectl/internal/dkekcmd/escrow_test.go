package dkekcmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/node/api"
)

// If somebody gives an age key instead of its recipient, the error says so without repeating
// the key, since errors go into logs and onto screens.
func TestAnAgeKeyIsNotRepeated(t *testing.T) {
	identity, err := testage.GenerateIdentity()
	if err != nil {
		t.Fatal(err)
	}
	key := identity.String()
	other := "bob=" + identity.Recipient().String()
	for _, person := range []string{
		"alice=" + key, "alice=" + key + "@", key, key + "=alice", "alice=" + strings.ToLower(key), "alice=age1" + key[4:62], "alice=" + key + "@node-2",
	} {
		request := api.EscrowRequest{Threshold: 2}
		err := parsePersonFlags(&request, []string{person, other})
		if err == nil || !strings.Contains(err.Error(), "--person number 1") {
			t.Fatalf("%v", err)
		}
		if strings.Contains(strings.ToLower(err.Error()), strings.ToLower(key[20:40])) {
			t.Errorf("it repeats the key: %v", err)
		}
	}
}
