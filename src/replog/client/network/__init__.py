"""The implementation of `Transport`. No other part of the client touches a socket.

connections       a client's headers, TLS settings and pools; start here
combining         sends concurrent appends in one request
http_pools        gives each request a connection
httpx_transports  sends a request through httpx2, and interrupts it when the client is closed
watcher           aborts the connections that wait for a lost node
timer_threads     runs the watcher of a `Client`, and ends its thread before a fork
http_logs         keeps the client's requests out of the user's log
signals           tells a signal handler's exception from a failure of the network
"""
