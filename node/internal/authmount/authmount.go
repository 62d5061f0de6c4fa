// Package authmount names the mount of a Vault login, for the handler and for its host.
package authmount

import "strings"

// Name returns MOUNT of the path /v1/auth/MOUNT/login as the name of a client has it: in lower case, with - for /.
func Name(path string) string {
	segments := strings.FieldsFunc(strings.ToLower(path), func(r rune) bool { return r == '/' })
	if len(segments) < 4 {
		return ""
	}
	return strings.Join(segments[2:len(segments)-1], "-")
}
