package nodecmd

import (
	"net"
	"net/netip"
	"regexp"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
)

// machineAddress is an argument of node commands. Its port is empty if the argument has none.
type machineAddress struct{ host, port string }

var (
	hostNamePattern = regexp.MustCompile(`^\w[\w-]*(\.\w[\w-]*)*\.?$`)
	// numericPattern matches a mistyped IPv4 address such as 10.0.0.256, which hostNamePattern matches too.
	numericPattern = regexp.MustCompile(`^[\d.]+$`)
)

// parseMachineAddress parses HOST or HOST:PORT. An IPv6 address needs brackets only if a port follows.
func parseMachineAddress(text string) (machineAddress, error) {
	host, port, err := net.SplitHostPort(text)
	hasPort := err == nil
	if !hasPort {
		host = text
		if strings.HasPrefix(text, "[") && strings.HasSuffix(text, "]") {
			host = text[1 : len(text)-1]
		}
	}
	_, ipErr := netip.ParseAddr(host)
	isHostName := hostNamePattern.MatchString(host) && !numericPattern.MatchString(host)
	portNumber, portErr := strconv.ParseUint(port, 10, 16)

	var problem string
	switch {
	case strings.Contains(text, "://"):
		problem = "specify only the host, not a URL"
	case strings.Contains(text, "@"):
		problem = "specify only the host, and pass the user with --ssh"
	case strings.Contains(text, ","):
		problem = "separate the machines with spaces, not commas"
	case ipErr != nil && !isHostName:
		problem = "must be a host name or an IP address, with an optional port"
	case hasPort && (portErr != nil || portNumber == 0):
		problem = "the port must be a number from 1 to 65535"
	default:
		return machineAddress{host, port}, nil
	}
	// What precedes an @ is not shown, because it may include a password.
	if at := strings.LastIndex(text, "@"); at >= 0 {
		text = "..." + text[at:]
	}
	return machineAddress{}, usage.Errorf("invalid address %.80q: %s", text, problem)
}

// canonical returns the address in a form that is the same for all spellings of its host.
func (m machineAddress) canonical() string {
	host := strings.ToLower(strings.TrimSuffix(m.host, "."))
	if ip, err := netip.ParseAddr(m.host); err == nil {
		host = ip.Unmap().String()
	}
	return net.JoinHostPort(host, m.port)
}
