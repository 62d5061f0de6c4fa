package describe

import (
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// LoginChange returns the rows of [Login] that a change removes and adds, followed by a row about its effect on open
// sessions. It returns nil if nothing changes.
func LoginChange(before, after *api.LoginBinding) (rows [][2]string) {
	if (*fsm.LoginBinding)(before).Equal((*fsm.LoginBinding)(after)) {
		return nil
	}
	addDifference := func(label string, all, except [][2]string) {
		for _, row := range all {
			if !slices.Contains(except, row) {
				rows = append(rows, [2]string{label, row[0] + " " + row[1]})
			}
		}
	}
	addDifference("no longer", Login(before), Login(after))
	addDifference("new", Login(after), Login(before))

	sessions := "remain valid; if the issuer's key was stolen, remove the client to revoke them"
	if next := sessionSeconds(after); next < sessionSeconds(before) {
		sessions = "ARE ALL REVOKED, because the session length is shortened to " + api.FormatSeconds(next)
	}
	return append(rows, [2]string{"open sessions", sessions})
}

func sessionSeconds(l *api.LoginBinding) int64 {
	if l == nil || l.SessionSeconds == 0 {
		return fsm.DefaultSessionSeconds
	}
	return l.SessionSeconds
}
