package hints

import "github.com/keycustodian/keycustodian/internal/cause"

var keyAdvice = table{
	cause.CertificateMissing: "request one with nodectl key csr %[1]s, " +
		"then store it with nodectl key certificate set %[1]s",
}
