package rest

import (
	"bytes"
	"cmp"
	"encoding/json"
	"net/http"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// failure is the body of an error.
type failure struct {
	Code    string `json:"code"`
	Message string `json:"message"`
	Next    string `json:"next"` // what the client should do about the error
}

const (
	seeDocs = "see " + DocsPath
	// unknownOutcome is the advice for any error after which the request may have taken effect.
	unknownOutcome = "the request may have taken effect: check its result and " + Prefix +
		"status before you repeat it"
)

// nextSteps holds the default advice for each code, for errors that carry no advice of their own.
var nextSteps = map[codes.Code]string{
	codes.InvalidArgument:    "correct the request: " + seeDocs,
	codes.OutOfRange:         "correct the request: " + seeDocs,
	codes.NotFound:           "check the name or id by listing the existing objects",
	codes.AlreadyExists:      "use another name, or the existing object",
	codes.FailedPrecondition: "remove the cause, then repeat the request",
	codes.Aborted:            "read the current state, then repeat the request",
	codes.ResourceExhausted:  "wait a second, then repeat the request",
	codes.Unauthenticated:    "send the certificate with each request: curl takes --cert, --key and --cacert",
	codes.PermissionDenied:   "use the certificate of a user with the required role",
	codes.Unimplemented:      "finish the upgrade of all nodes: see " + Prefix + "upgrade",
}

// Error returns a gRPC error with the text "message: next". next tells the user what to do, and may be empty. A REST
// response has the two parts in separate fields.
func Error(c codes.Code, message, next string) error {
	if next == "" {
		return status.Error(c, message)
	}
	plain := status.New(c, message+": "+next)
	detailed, _ := plain.WithDetails( // fails for invalid UTF-8
		&errdetails.Help{Links: []*errdetails.Help_Link{{Description: next}}},
		&errdetails.LocalizedMessage{Locale: "en", Message: message},
	)
	return cmp.Or(detailed, plain).Err()
}

// WriteError responds with a gRPC error in the format of the REST API.
func WriteError(w http.ResponseWriter, err error) {
	writeError(w, runtime.HTTPStatusFromCode(status.Code(err)), err)
}

func writeError(w http.ResponseWriter, httpStatus int, err error) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	if httpStatus == http.StatusTooManyRequests {
		w.Header().Set("Retry-After", "1")
	}
	w.WriteHeader(httpStatus)
	_, _ = w.Write(append(encodeError(err), '\n')) // fails if the client is gone
}

func encodeError(err error) []byte {
	st := status.Convert(err)
	f := failure{
		Code:    code.Code(st.Code()).String(),
		Message: st.Message(),
		Next:    cmp.Or(nextSteps[st.Code()], unknownOutcome),
	}
	for _, detail := range st.Details() {
		if help, ok := detail.(*errdetails.Help); ok && len(help.Links) > 0 {
			f.Next = help.Links[0].Description
		}
		if cause, ok := detail.(*errdetails.LocalizedMessage); ok {
			f.Message = cause.Message
		}
	}
	var body bytes.Buffer
	encoder := json.NewEncoder(&body)
	encoder.SetEscapeHTML(false) // commands contain &&
	_ = encoder.Encode(f)        // encoding strings cannot fail
	return bytes.TrimSpace(body.Bytes())
}
