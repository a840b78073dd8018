"""An nginx configuration that runs in the foreground and writes only to its own directory."""

NGINX_MAIN_CONFIG = """
user root; daemon off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off; client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; scgi_temp_path scgi; uwsgi_temp_path uwsgi;
    {site}
}}
"""
