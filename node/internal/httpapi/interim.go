package httpapi

import (
	"net/http"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// minInterimDuration is the shortest expected duration for which an interim response is sent. After only
// slightly longer than this, clients hedge by sending the request to a second node.
const minInterimDuration = 50 * time.Millisecond

// sendInterimResponse sends "102 Processing" with the expected duration of the request, so that the client
// does not try another node in the meantime. It does nothing for a short duration, or if the client has not
// requested interim responses. It must not be called concurrently with other writes of the response.
func (r *request) sendInterimResponse(expected time.Duration) {
	if expected < minInterimDuration || r.http.Header.Get(api.HeaderInterim) == "" {
		return
	}
	header := r.writer.Header()
	header.Set(api.HeaderExpected, strconv.FormatFloat(expected.Seconds(), 'f', 3, 64))
	r.writer.WriteHeader(http.StatusProcessing)
	header.Del(api.HeaderExpected)
}
