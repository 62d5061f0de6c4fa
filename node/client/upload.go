package client

import (
	"bufio"
	"bytes"
	"io"
	"net/http"

	"github.com/keycustodian/keycustodian/node/api"
)

// uploadBufferSize is the size of the chunks in which an upload is sent.
const uploadBufferSize = 256 << 10

// streamUpload makes req send the call's upload after its JSON body, without holding the upload in memory. The caller
// must call stop when the request has ended.
func (c *call) streamUpload(req *http.Request) (stop func()) {
	reader, writer := io.Pipe()
	go func() {
		buffered := bufio.NewWriterSize(writer, uploadBufferSize)
		_, err := c.upload.WriteTo(buffered)
		if err == nil {
			err = buffered.Flush()
		}
		writer.CloseWithError(err)
	}()
	req.Header.Set("Content-Type", api.TypeRestore)
	req.Body = io.NopCloser(io.MultiReader(bytes.NewReader(c.body), reader))
	req.GetBody, req.ContentLength = nil, -1
	return func() { reader.Close() }
}
