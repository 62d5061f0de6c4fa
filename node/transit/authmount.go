package transit

import "strings"

// AuthMountName returns the MOUNT part of the path /v1/auth/MOUNT/login in the form used in client names: in lower
// case, with hyphens instead of slashes. It returns "" if the path has too few segments. In Vault, an auth mount is the
// path under which a login method is enabled, such as "jwt" or "team/k8s".
func AuthMountName(path string) string {
	segments := strings.FieldsFunc(strings.ToLower(path), func(r rune) bool { return r == '/' })
	const prefixLen, suffixLen = 2, 1 // "v1" and "auth"; "login"
	if len(segments) <= prefixLen+suffixLen {
		return ""
	}
	return strings.Join(segments[prefixLen:len(segments)-suffixLen], "-")
}
