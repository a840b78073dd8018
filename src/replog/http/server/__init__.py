"""An HTTP/1.1 server for the ASGI application.

listener      binds the socket, accepts connections and shuts down
connection    one connection: pipelining, deadlines and backpressure
asgi_request  one request, as the application sees it
budgets       limits the memory that slow clients hold
clock         paces the sweeps that count the deadlines
"""
