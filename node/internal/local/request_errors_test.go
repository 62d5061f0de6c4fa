package local

import (
	"errors"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nodes inside another program, as in this test, have no service of their own.
func TestNoServiceIsNamedInAnotherProgram(t *testing.T) {
	var said *api.Error
	if err := NoResponseError(fsm.New().State(), dkek.NodeID{1}, false, errors.New("no route")); !errors.As(err, &said) ||
		said.Hint == "" || strings.Contains(said.Hint, "systemctl") {
		t.Errorf("%+v", said)
	}
}

func TestAnUnconfirmedRefusalNamesNoPackage(t *testing.T) {
	err := UnconfirmedError(NotFound("there is no such key"), errors.New("no route"))
	if said := api.Plain(err.Error()); !strings.Contains(said, "cannot confirm the result (there is no such key") {
		t.Error(said)
	}
}
