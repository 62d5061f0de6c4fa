package httpapi

import (
	"net/http"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// minInterimDuration is the shortest expected time that a client is told about. Clients ask another node as
// well after little more.
const minInterimDuration = 50 * time.Millisecond

// sendInterimResponse tells the client how long the answer will take, if it has asked for that. Then it does not
// ask another node meanwhile. It must not be called while anything else writes the answer.
func (r *request) sendInterimResponse(expected time.Duration) {
	if expected < minInterimDuration || r.http.Header.Get(api.HeaderInterim) == "" {
		return
	}
	header := r.writer.Header()
	header.Set(api.HeaderExpected, strconv.FormatFloat(expected.Seconds(), 'f', 3, 64))
	r.writer.WriteHeader(http.StatusProcessing)
	header.Del(api.HeaderExpected)
}
