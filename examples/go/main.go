// Example registers a write in Europe, and waits in the US until the data has arrived there.
//
// Start `rendezvous dev` in another terminal, and then this program.
package main

//go:generate protoc -I ../../proto --go_out=. --go-grpc_out=. rendezvous/v1/types.proto rendezvous/v1/metadata_service.proto

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "example/rendezvous/v1"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	eu := connect(cmp.Or(os.Getenv("EU_NODE"), "127.0.0.1:7600"))
	us := connect(cmp.Or(os.Getenv("US_NODE"), "127.0.0.1:7610"))

	branchID := "post-" + rand.Text()
	notification, err := writePost(ctx, eu, branchID)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("notification:   ", notification)

	// In production, a monitor closes the branch when it sees the data in the US.
	time.AfterFunc(time.Second, func() {
		arrived := &pb.CloseSpec{BranchId: branchID, Region: "us"}
		if _, err := eu.CloseBranch(ctx, &pb.CloseBranchRequest{Close: arrived}); err != nil {
			log.Fatal(err)
		}
	})
	if err := readPost(ctx, us, notification); err != nil {
		log.Fatal(err)
	}
}

// writePost registers a write, and returns the context that travels with the notification.
func writePost(ctx context.Context, eu pb.MetadataServiceClient, branchID string) (string, error) {
	// The ids are chosen here and not by the node, so every attempt registers the same branch.
	answer, err := eu.RegisterBranch(ctx, &pb.RegisterBranchRequest{
		RequestId: "request:" + rand.Text(),
		Branch: &pb.BranchSpec{
			BranchId: branchID,
			Service:  "post-storage",
			Regions:  []string{"eu", "us"},
		},
	})
	if err != nil {
		return "", fmt.Errorf("register %s: %w", branchID, err)
	}
	// Write the data to the datastore here.
	text := fmt.Sprintf("1;r=%s;v=%d", url.QueryEscape(answer.RequestId), answer.Revision)
	if answer.ClusterIdentity != 0 {
		text += fmt.Sprintf(";c=%016x", answer.ClusterIdentity)
	}
	return text, nil
}

// readPost waits until the writes of the notification's request are visible in the US.
func readPost(ctx context.Context, us pb.MetadataServiceClient, notification string) error {
	wait, err := parseContext(notification)
	if err != nil {
		return err
	}
	wait.Scope.Services = []string{"post-storage"}
	wait.Scope.Region = "us"

	wait.LookOnce = true
	visible, err := isVisible(ctx, us, wait)
	if err != nil {
		return err
	}
	fmt.Println("without waiting: visible =", visible)

	wait.LookOnce = false
	wait.Timeout = durationpb.New(10 * time.Second)
	visible, err = isVisible(ctx, us, wait)
	if err != nil {
		return err
	}
	fmt.Println("after the wait:  visible =", visible)
	return nil
}

// isVisible runs a wait, and returns whether it is safe to read. A timeout is not an error.
func isVisible(ctx context.Context, node pb.MetadataServiceClient,
	wait *pb.WaitRequestRequest) (bool, error) {
	result, err := node.WaitRequest(ctx, wait)
	if err != nil {
		return false, err
	}
	// A mistyped name matches no write, so the wait succeeds without protecting the read.
	if len(result.Unannounced) > 0 {
		name := result.Unannounced[0]
		return false, fmt.Errorf("unknown name %q; the nearest known name is %q",
			cmp.Or(name.Region, name.Service), name.Nearest)
	}
	return !result.TimedOut, nil
}

// parseContext returns the wait for a service that a context asks for. Every field except the zone
// matters: a wait that ignores one of them may end too early.
func parseContext(text string) (*pb.WaitRequestRequest, error) {
	fields, isVersion1 := strings.CutPrefix(text, "1;")
	values, err := url.ParseQuery(strings.ReplaceAll(fields, ";", "&"))
	if err != nil || !isVersion1 {
		return nil, fmt.Errorf("not a context: %q", text)
	}
	wait := &pb.WaitRequestRequest{RequestId: values.Get("r"), Scope: &pb.Scope{}}
	if values.Has("q") { // branches whose registration was not confirmed yet
		wait.RequiredBranches = strings.Split(values.Get("q"), ",")
	}
	if values.Has("v") {
		if wait.MinRevision, err = strconv.ParseUint(values.Get("v"), 10, 64); err != nil {
			return nil, fmt.Errorf("revision: %w", err)
		}
	}
	if values.Has("c") {
		if wait.ClusterIdentity, err = strconv.ParseUint(values.Get("c"), 16, 64); err != nil {
			return nil, fmt.Errorf("cluster identity: %w", err)
		}
	}
	return wait, nil
}

// connect returns a client of one node. It connects when a call first needs it.
func connect(address string) pb.MetadataServiceClient {
	connection, err := grpc.NewClient(address,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		// A firewall may forget a connection silently. Without pings, a wait would never notice.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time:    10 * time.Second,
			Timeout: 5 * time.Second,
		}),
		// Find a restarted node within a second. The default backoff grows to two minutes.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay:  100 * time.Millisecond,
				Multiplier: 1.6,
				Jitter:     0.2,
				MaxDelay:   time.Second,
			},
			MinConnectTimeout: 3 * time.Second,
		}),
		grpc.WithUnaryInterceptor(retry),
	)
	if err != nil {
		log.Fatal(err)
	}
	return pb.NewMetadataServiceClient(connection)
}

// retry repeats a call with the same ids, until it succeeds, a retry cannot help, or ctx ends.
func retry(ctx context.Context, method string, request, answer any, connection *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	for pause := 100 * time.Millisecond; ; pause = min(2*pause, time.Second) {
		var trailer metadata.MD
		err := invoke(ctx, method, request, answer, connection,
			append(options, grpc.Trailer(&trailer))...)
		if err == nil || !isRetryable(err, trailer) {
			return err
		}
		pause = max(pause, requestedPause(trailer))
		if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < pause {
			return err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return err
		}
	}
}

// requestedPause returns the pause that an overloaded cluster asks for, or 0.
func requestedPause(trailer metadata.MD) time.Duration {
	for _, text := range trailer.Get("rendezvous-detail-retry_after_ms") {
		if pause, err := time.ParseDuration(text + "ms"); err == nil {
			return pause
		}
	}
	return 0
}

// isRetryable returns whether the same call may succeed later.
func isRetryable(err error, trailer metadata.MD) bool {
	if answer := trailer.Get("rendezvous-retryable"); len(answer) > 0 {
		return answer[0] == "true"
	}
	// No node has answered. One that shuts down, for example, ends its newest calls with Canceled.
	// The write may have happened, but with the same ids, a retry is safe.
	switch status.Code(err) {
	case codes.Unauthenticated, codes.PermissionDenied, codes.Unimplemented:
		return false
	}
	return true
}
