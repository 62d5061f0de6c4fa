// Package authmount extracts the name of the auth mount from the path of a Vault login request. The Vault API
// handler and the node's Transit port share it, so that both derive the same name.
package authmount

import "strings"

// Name returns the MOUNT part of the path /v1/auth/MOUNT/login in the form used in client names: in lower case,
// with hyphens instead of slashes. It returns "" if the path has too few segments.
func Name(path string) string {
	segments := strings.FieldsFunc(strings.ToLower(path), func(r rune) bool { return r == '/' })
	if len(segments) < 4 {
		return ""
	}
	return strings.Join(segments[2:len(segments)-1], "-")
}
