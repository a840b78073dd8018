"""The HTTP server and the API of a node.

app             the ASGI application, which dispatches requests; start here
routing         the declaration of a route, and the table of all routes
routes          one module for each resource
server          the HTTP/1.1 server
auth            checks a request's token against its route
token_exchange  keeps the shared tokens equal on all nodes
self_check      checks URLs, tokens and settings against the other nodes
forwarding      forwards requests from a secondary to the master
peer_client     the HTTP client for requests to other nodes
local_client    a minimal client for nodes on this machine
availability    refuses reads on a node that has no log yet
limits          admission limits and deadlines (backpressure)
body            receives a request body
media_types     the format that a request declares for its body
json_body       the rules of strict JSON
json_pieces     reads large JSON values in pieces
parser_thread   parses large bodies without silencing the event loop
append_request  a validated append
responses       sends responses
problems        error responses (RFC 9457)
problem_types   the table of error types
api_schema      parameter definitions, shared with the OpenAPI document
cursors         cursors such as `43-1f3a9c2b`, which name an entry and its log

The directory `console` holds the web console's HTML, CSS and JavaScript.
"""
