package draft

import (
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// This file formats the structs that are hashed into a plan's intention. The formats must not change, so that a command
// also finds a plan that an earlier release has begun. They name each field, because fmt would also print a field that
// is added later. Append such a field only if it is set.

func formatHosts(h api.RekeyHosts) string { return fmt.Sprintf("{%q %q}", h.Writer, h.Checker) }

func formatPeople(people []api.EscrowPerson) string {
	var texts []string
	for _, p := range people {
		texts = append(texts, fmt.Sprintf("{%q %q %q}", p.Name, p.Recipient, p.Node))
	}
	return "[" + strings.Join(texts, " ") + "]"
}

func formatParts(parts []api.ImportPart) string {
	var texts []string
	for _, p := range parts {
		texts = append(texts, fmt.Sprintf("{%s %d}", p.Node, p.Files))
	}
	return "[" + strings.Join(texts, " ") + "]"
}
