package clientcmd

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
)

// transitPath matches the mount and operation at the start of a Vault policy path, such as
// "transit/sign/".
var transitPath = regexp.MustCompile(
	`^(.+?/)(keys|sign|verify|encrypt|decrypt|rewrap|hmac|datakey/(plaintext|wrapped))/`)

// checkPrefixes refuses a prefix with a wildcard, as a node would, and warns of one that looks like a Transit path.
//
// Both mistakes come from copying a Vault policy. Its path "transit/sign/app*" corresponds to the key name prefix
// "transit/app", without the operation and the wildcard. The messages suggest that prefix.
func checkPrefixes(a *cli.App, prefixes []string) error {
	for _, prefix := range prefixes {
		intended, _, hasWildcard := strings.Cut(transitPath.ReplaceAllString(prefix, "$1"), "*")
		if hasWildcard {
			return &api.Error{
				Code:    api.CodeBadRequest,
				Message: fmt.Sprintf("invalid prefix %.40q: wildcards are not allowed", prefix),
				Hint:    fmt.Sprintf("use the prefix %.128q, which matches all key names starting with it", intended),
			}
		}
		if intended != prefix {
			a.Infof("warning: prefixes match key names, which do not include the operation: "+
				"if %.128q is a Transit path, use the prefix %.128q", prefix, intended)
		}
	}
	return nil
}
