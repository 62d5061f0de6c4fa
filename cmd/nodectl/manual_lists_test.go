package main

import (
	"os"
	"regexp"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
)

func TestTheManualListsRolesPermissionsAndKeyTypes(t *testing.T) {
	read := func(path string) string {
		text, err := os.ReadFile("../../" + path)
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	wantRow := func(page, name string) {
		if !regexp.MustCompile("(?m)^\\|[^|]*`" + name + "`").MatchString(read(page)) {
			t.Errorf("%s has no table row for %s", page, name)
		}
	}
	roles := regexp.MustCompile(`(?m)^\tRole\w+ +Role = "(.+?)"`).FindAllStringSubmatch(read("fsm/client.go"), -1)
	if len(roles) == 0 {
		t.Fatal("fsm/client.go declares no roles")
	}
	for _, role := range roles {
		wantRow("docs/reference/access.md", role[1])
	}
	for _, permission := range fsm.AllVerbs.Names() {
		wantRow("docs/reference/access.md", permission)
	}
	for _, keyType := range hsm.KeyTypes() {
		if !keyType.Legacy() { // hsm/testdata/operations.md has those
			wantRow("docs/tasks/keys.md", string(keyType))
		}
	}
}
