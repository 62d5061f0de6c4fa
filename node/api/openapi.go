package api

import _ "embed"

//go:embed openapi.json
var document []byte

// Document returns the OpenAPI 3.1 description of all routes, as JSON. It is generated from [Routes] and
// the doc comments of this package's types, and a test fails if it is out of date.
func Document() []byte { return append([]byte(nil), document...) }
