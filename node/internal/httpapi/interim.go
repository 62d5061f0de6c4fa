package httpapi

import (
	"net/http"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// interimFrom is the shortest expected time that a client is told about. Clients ask another node as
// well after little more.
const interimFrom = 50 * time.Millisecond

// expects tells the client how long the answer will take, if it has asked for that. Then it does not
// ask another node meanwhile. It must not be called while anything else writes the answer.
func (r *request) expects(takes time.Duration) {
	if takes < interimFrom || r.http.Header.Get(api.HeaderInterim) == "" {
		return
	}
	head := r.writer.Header()
	head.Set(api.HeaderExpected, strconv.FormatFloat(takes.Seconds(), 'f', 3, 64))
	r.writer.WriteHeader(http.StatusProcessing)
	head.Del(api.HeaderExpected)
}
